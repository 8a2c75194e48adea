import java.io.BufferedReader;
import java.io.DataInputStream;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.SocketTimeoutException;
import java.util.Arrays;
import java.util.HashMap;
import java.util.HexFormat;
import javax.net.ssl.SSLSocket;
import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.common.security.ssl.DefaultSslEngineFactory;

/**
 * Runs one command per input line, and prints one line for each. Fields are separated by tabs.
 *
 * "keytool ARGUMENT..." runs keytool. "PORT REQUEST KEY=VALUE..." sends a request with the TLS settings of a Kafka
 * client, and prints "VERSION SUITE SERIAL RESPONSE" or "rejected REASON". Requests and responses are hexadecimal.
 */
public class TlsClient {
    private static final String KEY_ITERATIONS = "keystore.pkcs12.keyPbeIterationCount";

    public static void main(String[] unused) throws Exception {
        var commands = new BufferedReader(new InputStreamReader(System.in));
        for (String line = commands.readLine(); line != null; line = commands.readLine()) {
            String[] fields = line.split("\t");
            System.out.println(fields[0].equals("keytool") ? runKeytool(fields) : send(fields));
        }
    }

    private static String runKeytool(String[] fields) throws Exception {
        System.clearProperty(KEY_ITERATIONS); // the files must be those that keytool normally writes
        Object arguments = Arrays.copyOfRange(fields, 1, fields.length);
        Class.forName("sun.security.tools.keytool.Main").getMethod("main", String[].class).invoke(null, arguments);
        return "done";
    }

    private static String send(String[] fields) throws IOException {
        System.setProperty(KEY_ITERATIONS, "1"); // Kafka copies each PEM key to an encrypted keystore in memory
        var properties = new HashMap<String, String>();
        Arrays.stream(fields).skip(2).map(field -> field.split("=", 2)).forEach(pair -> properties.put(pair[0], pair[1]));
        var factory = new DefaultSslEngineFactory();
        factory.configure(new ConfigDef().withClientSslSupport().parse(properties));
        int port = Integer.parseInt(fields[0]);
        var socket = (SSLSocket) factory.sslContext().getSocketFactory().createSocket("127.0.0.1", port);
        try (socket) {
            socket.setSSLParameters(factory.createClientSslEngine("127.0.0.1", port, "https").getSSLParameters());
            socket.setSoTimeout(60_000);
            socket.setTcpNoDelay(true);
            socket.getOutputStream().write(HexFormat.of().parseHex(fields[1]));
            var input = new DataInputStream(socket.getInputStream());
            String response = HexFormat.of().formatHex(input.readNBytes(input.readInt()));
            var session = socket.getSession();
            var serial = ((java.security.cert.X509Certificate) session.getPeerCertificates()[0]).getSerialNumber();
            return String.join("\t", session.getProtocol(), session.getCipherSuite(), serial.toString(), response);
        } catch (SocketTimeoutException timeout) {
            throw timeout;
        } catch (IOException failure) {
            return "rejected\t" + failure.toString().replace('\n', ' ');
        }
    }
}
