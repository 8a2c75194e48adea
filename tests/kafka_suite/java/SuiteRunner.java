import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.*;
import java.lang.reflect.Method;
import java.nio.file.*;
import java.util.*;
import java.util.stream.Collectors;
import org.junit.platform.engine.DiscoverySelector;
import org.junit.platform.engine.FilterResult;
import org.junit.platform.engine.TestExecutionResult;
import org.junit.platform.engine.discovery.DiscoverySelectors;
import org.junit.platform.engine.support.descriptor.MethodSource;
import org.junit.platform.launcher.*;
import org.junit.platform.launcher.core.*;

/** Finds and runs Kafka's tests for worker.py, which it calls with lines of JSON on stdout and stdin. */
public class SuiteRunner implements TestExecutionListener {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final PrintStream REQUESTS = System.out;
    private static final BufferedReader RESPONSES = new BufferedReader(new InputStreamReader(System.in));
    private static final Launcher LAUNCHER = LauncherFactory.create();
    /** A test needs a broker if its class or a superclass refers to one of these. */
    private static final List<String> HARNESSES = List.of("QuorumTestHarness", "KafkaClusterTestKit", "EmbeddedKafkaCluster");
    private TestPlan plan;

    /** The argument is "list", or the broker to test: "odradek" or "kafka". */
    public static void main(String[] arguments) throws Exception {
        System.setOut(System.err);
        System.setIn(InputStream.nullInputStream());
        if (arguments[0].equals("list")) {
            listTests();
            System.exit(0);
        }
        if (arguments[0].equals("odradek")) ServerPatcher.apply();
        // A failed test can leave clients running, which would slow down the next class.
        do {
            JsonNode next = call("next_class");
            if (next.isNull()) break;
            List<?> methods = JSON.convertValue(next.get(1), List.class);
            PostDiscoveryFilter filter = test -> FilterResult.includedIf(
                !(test.getSource().orElse(null) instanceof MethodSource source) || methods.contains(source.getMethodName()));
            LAUNCHER.execute(request(List.of(DiscoverySelectors.selectClass(next.get(0).asText()))).filters(filter).build(), new SuiteRunner());
            call("finish_class");
        } while (Thread.getAllStackTraces().keySet().stream().noneMatch(thread -> thread.getName().matches("(kafka-(admin|producer|coordinator)|consumer_).*")));
        System.exit(0);
    }

    /** Calls a method of the Python class Worker. */
    static synchronized JsonNode call(String method, Object... arguments) {
        try {
            REQUESTS.println(JSON.writeValueAsString(List.of(method, arguments)));
            String line = RESPONSES.readLine();
            if (line == null) Runtime.getRuntime().halt(1);
            return JSON.readTree(line);
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private static LauncherDiscoveryRequestBuilder request(List<? extends DiscoverySelector> selectors) {
        return LauncherDiscoveryRequestBuilder.request().selectors(selectors)
            .configurationParameter("junit.jupiter.execution.timeout.default", "240 s")
            .configurationParameter("junit.jupiter.extensions.autodetection.enabled", "true")
            // As in Kafka's build. The harnesses read the group protocol and transaction version from the display name.
            .configurationParameter("junit.jupiter.params.displayname.default", "{displayName}.{argumentsWithNames}");
    }

    private static void listTests() throws IOException {
        Set<Path> jars = Arrays.stream(System.getProperty("java.class.path").split(File.pathSeparator))
            .filter(path -> path.endsWith("-test.jar")).map(Path::of).collect(Collectors.toSet());
        TestPlan plan = LAUNCHER.discover(request(DiscoverySelectors.selectClasspathRoots(jars)).build());
        Map<Class<?>, Boolean> usesHarness = new HashMap<>();
        for (TestIdentifier root : plan.getRoots()) {
            for (MethodSource test : methodsOf(plan, root)) {
                if (isClusterTest(test.getJavaMethod()) || usesHarness.computeIfAbsent(test.getJavaClass(), SuiteRunner::usesHarness)) {
                    REQUESTS.println(nameOf(test));
                }
            }
        }
    }

    private static boolean isClusterTest(Method method) {
        return Arrays.stream(method.getAnnotations()).anyMatch(annotation -> annotation.annotationType().getSimpleName().startsWith("Cluster"));
    }

    private static boolean usesHarness(Class<?> type) {
        if (type == Object.class) return false;
        try (InputStream file = ClassLoader.getSystemResourceAsStream(type.getName().replace('.', '/') + ".class")) {
            return HARNESSES.stream().anyMatch(new String(file.readAllBytes(), "ISO-8859-1")::contains) || usesHarness(type.getSuperclass());
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private static List<MethodSource> methodsOf(TestPlan plan, TestIdentifier node) {
        if (node.getSource().orElse(null) instanceof MethodSource source) return List.of(source);
        return plan.getChildren(node).stream().flatMap(child -> methodsOf(plan, child).stream()).toList();
    }

    private static String nameOf(MethodSource test) {
        return test.getClassName() + "." + test.getMethodName();
    }

    @Override
    public void testPlanExecutionStarted(TestPlan plan) {
        this.plan = plan;
    }

    @Override
    public void executionStarted(TestIdentifier node) {
        StandIn.lastError = null;
        System.err.println("=== " + node.getDisplayName());
    }

    @Override
    public void executionSkipped(TestIdentifier node, String reason) {
        for (MethodSource test : methodsOf(plan, node)) call("report", nameOf(test), "Disabled: " + reason);
    }

    /** Reports each invocation of a method. A failure of a class applies to all of its methods. */
    @Override
    public void executionFinished(TestIdentifier node, TestExecutionResult result) {
        KeyPool.releaseAll();
        StringWriter failure = new StringWriter();
        result.getThrowable().or(() -> Optional.ofNullable(StandIn.lastError)).ifPresent(error -> error.printStackTrace(new PrintWriter(failure)));
        if (node.isTest() || result.getThrowable().isPresent()) {
            for (MethodSource test : methodsOf(plan, node)) call("report", nameOf(test), failure.toString());
        }
    }
}
