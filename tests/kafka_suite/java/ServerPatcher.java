import java.util.*;
import javassist.*;
import javassist.expr.*;

/** Rewrites Kafka's servers and harnesses before they are loaded, so that they start Odradek. No test class is changed. */
public class ServerPatcher {
    private static final ClassPool POOL = ClassPool.getDefault();
    private static final Set<CtClass> PATCHED = new LinkedHashSet<>();
    private static final String METADATA_VERSION = "org.apache.kafka.server.common.MetadataVersion";
    private static final String CLUSTER_CONFIG = "org.apache.kafka.common.test.api.ClusterConfig";
    private static final String CLUSTER_TYPE = "org.apache.kafka.common.test.api.Type";

    static void apply() throws Exception {
        replace("kafka.server.BrokerServer", "new OdradekBroker($1)");
        replace("kafka.server.ControllerServer", "new OdradekController($1, $3)");

        // A stand-in is a subclass.
        for (String name : List.of("raft.KafkaRaftClient", "image.MetadataImage", "image.ClusterImage")) {
            CtClass type = POOL.get("org.apache.kafka." + name);
            type.setModifiers(Modifier.clear(type.getModifiers(), Modifier.FINAL));
            PATCHED.add(type);
        }

        // This harness starts each broker before it creates the next, but the first must know whether it is in a cluster.
        method("kafka.integration.KafkaServerTestHarness", "createBrokers")
            .insertBefore("Deployment.of(controllerServer().clusterId()).brokerCount = configs().size();");
        // The formatter stores only derived keys, but a cluster creates its first users from their passwords.
        method("org.apache.kafka.metadata.storage.Formatter", "run")
            .insertBefore("Deployment.of(clusterId).scramArguments = scramArguments;");

        // The harnesses default to the unreleased metadata version of the next release.
        method(METADATA_VERSION, "latestTesting").setBody("return latestProduction();");
        method(CLUSTER_CONFIG, "metadataVersion").insertAfter("if (!$_.isProduction()) $_ = " + METADATA_VERSION + ".latestProduction();");
        // Odradek runs without unreleased API versions. Tests read this setting to choose the versions of their requests.
        method("kafka.server.KafkaConfig", "unstableApiVersionsEnabled").setBody("return Boolean.FALSE;");
        // Odradek has no separate controllers, so a test that runs with and without them needs to run only once.
        method(CLUSTER_CONFIG, "clusterTypes")
            .insertAfter("if ($_.size() > 1) $_ = java.util.Collections.singleton(" + CLUSTER_TYPE + ".CO_KRAFT);");
        method("org.apache.kafka.common.test.junit.ClusterTestExtensions", "processClusterTestInternal").instrument(new ExprEditor() {
            @Override
            public void edit(MethodCall call) throws CannotCompileException {
                if (!call.getMethodName().equals("types")) return;
                call.replace("{ $_ = $proceed(); if ($_.length > 1) $_ = new %1$s[] {%1$s.CO_KRAFT}; }".formatted(CLUSTER_TYPE));
            }
        });

        // The broker's threads are in another process, and the clients of one failed test must not fail the next.
        method("org.apache.kafka.common.test.junit.ClusterTestExtensions", "afterEach").setBody("{}");
        method("kafka.server.QuorumTestHarness$", "verifyNoUnexpectedThreads").setBody("{}");

        // This helper would return 0 for a metric that MetricsView lacks. A lookup by name fails instead.
        method("kafka.utils.TestUtils$", "totalMetricValue").setBody(
            "return ((Double) $1.metrics().metric($1.metrics().metricName($2, \"total\")).metricValue()).longValue();");

        // Many tests close an Admin without awaiting their request. Its thread can then exit before it has seen the request.
        method("org.apache.kafka.clients.admin.KafkaAdminClient$AdminClientRunnable", "threadShouldExit").insertBefore("drainNewCalls();");

        // Every SASL test loads the class of the Kerberos server, which would need Apache Directory Server.
        CtClass kerberos = POOL.makeClass("org.apache.kafka.security.minikdc.MiniKdc");
        kerberos.addMethod(CtMethod.make("public static java.util.Properties createConfig() { return null; }", kerberos));
        PATCHED.add(kerberos);

        method("org.apache.kafka.test.TestSslUtils", "generateKeyPair").insertBefore("if ($1.equals(\"RSA\")) return KeyPool.take();");
        // The harness generates RSA keys even for plaintext listeners, which takes longer than most tests.
        method("org.apache.kafka.common.test.KafkaClusterTestKit$Builder", "build").instrument(new ExprEditor() {
            @Override
            public void edit(MethodCall call) throws CannotCompileException {
                if (!call.getMethodName().equals("createSslConfig")) return;
                call.replace("if ((brokerSecurityProtocol + controllerSecurityProtocol).contains(\"SSL\")) $_ = $proceed();");
            }
        });

        for (CtClass type : PATCHED) type.toClass();
    }

    private static CtMethod method(String className, String name) throws NotFoundException {
        PATCHED.add(POOL.get(className));
        return POOL.get(className).getDeclaredMethod(name);
    }

    /** Replaces every method of a class with a call to a delegate, so that none of Kafka's server code can run. */
    private static void replace(String className, String delegate) throws Exception {
        CtClass type = POOL.get(className);
        type.addField(CtField.make("private Object delegate;", type));
        type.getConstructors()[0].setBody("delegate = " + delegate + ";");
        for (CtMethod method : type.getDeclaredMethods()) {
            if (!Modifier.isStatic(method.getModifiers())) {
                method.setBody("return ($r) StandIn.invoke($class, delegate, \"" + method.getName() + "\", $args, $type);");
            }
        }
        PATCHED.add(type);
    }
}
