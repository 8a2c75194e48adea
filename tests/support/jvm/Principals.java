import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.security.cert.CertificateFactory;
import java.security.cert.X509Certificate;
import java.util.HexFormat;
import org.apache.kafka.common.security.ssl.SslPrincipalMapper;

/**
 * Prints one name per argument: the subject of a DER certificate, or the result of "rules:name" ("-" if no rule
 * matches). Input and output are hexadecimal.
 */
public class Principals {
    public static void main(String[] arguments) throws Exception {
        HexFormat hex = HexFormat.of();
        for (String argument : arguments) {
            String[] parts = argument.split(":");
            byte[] first = hex.parseHex(parts[0]);
            try {
                String name = parts.length == 1 ? subject(first)
                    : SslPrincipalMapper.fromRules(new String(first, UTF_8)).getName(new String(hex.parseHex(parts[1]), UTF_8));
                System.out.println(hex.formatHex(name.getBytes(UTF_8)));
            } catch (IOException noMatchingRule) {
                System.out.println("-");
            }
        }
    }

    private static String subject(byte[] encoded) throws Exception {
        var certificate = CertificateFactory.getInstance("X.509").generateCertificate(new ByteArrayInputStream(encoded));
        return ((X509Certificate) certificate).getSubjectX500Principal().getName();
    }
}
