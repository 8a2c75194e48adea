import java.io.BufferedReader;
import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.InputStreamReader;
import java.io.OutputStream;
import java.io.PrintStream;
import java.lang.reflect.InvocationTargetException;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.kafka.common.utils.internals.Exit;

/**
 * Runs Kafka's command-line tools sequentially in one JVM to avoid repeated JVM startup.
 *
 * Each line on standard input has space-separated Base64 fields: main class, the tool's input, arguments.
 * The response line has the exit code, then the tool's standard output and standard error in Base64.
 */
public class ToolHost {
    private static final PrintStream RESPONSES = System.out;

    /** Thrown instead of terminating the JVM when a tool exits. */
    private static class ToolExit extends Error {
        ToolExit() {
            super(null, null, false, false);
        }
    }

    /** Runs a main class concurrently. Arguments: COUNT CLASS ARGS, where # in ARGS is replaced by the thread index. */
    public static class ConcurrentRunner {
        public static void main(String[] arguments) throws Exception {
            List<Thread> threads = new ArrayList<>();
            AtomicInteger failed = new AtomicInteger();
            for (int number = 0; number < Integer.parseInt(arguments[0]); number++) {
                String index = Integer.toString(number);
                String[] rest = Arrays.stream(arguments).skip(2).map(text -> text.replace("#", index)).toArray(String[]::new);
                threads.add(new Thread(() -> failed.addAndGet(invokeMain(arguments[1], rest))));
            }
            threads.forEach(Thread::start);
            for (Thread thread : threads) {
                thread.join();
            }
            if (failed.get() > 0) {
                Exit.exit(1);
            }
        }
    }

    public static void main(String[] unused) throws Exception {
        BufferedReader commands = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.US_ASCII));
        for (String line = commands.readLine(); line != null; line = commands.readLine()) {
            String[] fields = Arrays.stream(line.split(" ")).map(ToolHost::decode).toArray(String[]::new);
            handleCommand(fields[0], fields[1], Arrays.copyOfRange(fields, 2, fields.length));
        }
        // Halt, because tools leave threads and shutdown hooks that could block a normal exit.
        Runtime.getRuntime().halt(0);
    }

    private static void handleCommand(String mainClass, String input, String[] arguments) {
        ByteArrayOutputStream out = new ByteArrayOutputStream();
        ByteArrayOutputStream err = new ByteArrayOutputStream();
        System.setIn(new ByteArrayInputStream(input.getBytes(StandardCharsets.UTF_8)));
        System.setOut(new PrintStream(out, true, StandardCharsets.UTF_8));
        System.setErr(new PrintStream(err, true, StandardCharsets.UTF_8));
        int status = run(mainClass, arguments);
        RESPONSES.println(status + " " + encode(out.toByteArray()) + " " + encode(err.toByteArray()));
        RESPONSES.flush();
    }

    /** Runs a tool and its shutdown hooks, and returns its exit code. */
    private static int run(String mainClass, String[] arguments) {
        // A tool may catch ToolExit and exit again with a different status. Keep the initial status.
        int[] exitStatus = {-1};
        Exit.Procedure onExit = (status, message) -> {
            if (exitStatus[0] < 0) {
                if (message != null) {
                    System.err.println(message);
                }
                exitStatus[0] = status;
                System.setOut(new PrintStream(OutputStream.nullOutputStream()));
                System.setErr(new PrintStream(OutputStream.nullOutputStream()));
            }
            throw new ToolExit();
        };
        Exit.setExitProcedure(onExit);
        Exit.setHaltProcedure(onExit);
        List<Runnable> hooks = new ArrayList<>();
        Exit.setShutdownHookAdder((name, hook) -> hooks.add(hook));
        int failed = invokeMain(mainClass, arguments);
        hooks.forEach(Runnable::run);
        return Math.max(exitStatus[0], failed);
    }

    /** Invokes a main method. Returns 1 after an uncaught exception, otherwise 0. */
    private static int invokeMain(String mainClass, String[] arguments) {
        try {
            Class.forName(mainClass).getMethod("main", String[].class).invoke(null, (Object) arguments);
        } catch (InvocationTargetException failure) {
            if (!(failure.getCause() instanceof ToolExit)) {
                failure.getCause().printStackTrace();
                return 1;
            }
        } catch (ReflectiveOperationException failure) {
            failure.printStackTrace();
            return 1;
        }
        return 0;
    }

    private static String decode(String field) {
        // Each field has a single-character prefix so that empty strings survive splitting.
        return new String(Base64.getDecoder().decode(field), StandardCharsets.UTF_8).substring(1);
    }

    private static String encode(byte[] text) {
        return "-" + Base64.getEncoder().encodeToString(text);
    }
}
