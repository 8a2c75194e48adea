import java.io.IOException;
import java.net.*;
import java.util.function.Supplier;

/** Accepts plaintext connections, and forwards each to a SASL listener after logging in as the current user. */
class LoginProxy {
    private final ServerSocket server;

    LoginProxy(int port, int brokerPort, Supplier<String> user) throws IOException {
        server = new ServerSocket(port, 100, InetAddress.getLoopbackAddress());
        new Thread(() -> {
            try {
                while (true) {
                    Socket client = server.accept();
                    new Thread(() -> forward(client, brokerPort, user.get())).start();
                }
            } catch (IOException closed) {
                // The broker has stopped.
            }
        }).start();
    }

    void close() throws IOException { server.close(); }

    private static void forward(Socket client, int brokerPort, String user) {
        try (client; Socket broker = HarnessClient.logIn(brokerPort, user)) {
            client.setTcpNoDelay(true);
            new Thread(() -> copy(broker, client)).start();
            copy(client, broker);
        } catch (IOException refused) {
            // The client sees a closed connection.
        }
    }

    private static void copy(Socket from, Socket to) {
        try (from; to) {
            from.getInputStream().transferTo(to.getOutputStream());
        } catch (IOException closed) {
            // One side has disconnected, and now both have.
        }
    }
}
