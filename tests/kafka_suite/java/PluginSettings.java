import java.util.*;
import org.apache.kafka.metadata.authorizer.StandardAuthorizer;

/** Replaces a test's plugin with standard settings that have the same effect. Tests of a plugin itself are excluded. */
class PluginSettings {
    private static final String AUTHORIZER = "authorizer.class.name";
    private static final String SERVER_RULES = "RULE:O=A server,CN=.*/server/,RULE:O=A .*,CN=super-user/server/,";
    /** For an authorizer that allows the anonymous user everything. */
    private static final Map<String, String> ONE_SUPER_USER = Map.of(AUTHORIZER, StandardAuthorizer.class.getName(), "super.users", "User:ANONYMOUS");
    private static final Map<String, Map<String, String>> BY_CLASS = Map.of(
        "kafka.server.AlterCredentialsTest$TestStandardAuthorizer", ONE_SUPER_USER,
        "kafka.server.RequestQuotaTest$KraftTestAuthorizer", ONE_SUPER_USER,
        "kafka.api.SslAdminIntegrationTest$TestableStandardAuthorizer", Map.of(AUTHORIZER, StandardAuthorizer.class.getName()),
        "kafka.api.SslAdminIntegrationTest$TestPrincipalBuilder", Map.of("ssl.principal.mapping.rules", SERVER_RULES + "RULE:O=A .*,CN=client/client/,RULE:.+/ANONYMOUS/"),
        "kafka.api.SslEndToEndAuthorizationTest$TestPrincipalBuilder", Map.of("ssl.principal.mapping.rules", SERVER_RULES + "DEFAULT"));

    static void replacePlugins(Map<String, String> values) {
        for (String key : List.of(AUTHORIZER, "principal.builder.class")) {
            if (BY_CLASS.containsKey(values.getOrDefault(key, ""))) values.putAll(BY_CLASS.get(values.remove(key)));
        }
    }
}
