import java.io.*;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.util.*;
import org.apache.kafka.clients.admin.FeatureUpdate.UpgradeType;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.internals.Topic;
import org.apache.kafka.common.message.*;
import org.apache.kafka.common.protocol.*;
import org.apache.kafka.common.requests.*;
import org.apache.kafka.common.utils.Utils;
import org.apache.kafka.metadata.bootstrap.BootstrapMetadata;

/** A super user's connection to one broker. Kafka's Admin would choose the broker itself, and add threads and metrics. */
class HarnessClient {
    volatile MetadataResponseData lastMetadata;
    private final int port;
    private Socket socket;

    HarnessClient(int port) {
        this.port = port;
    }

    static Socket logIn(int port, String user) throws IOException {
        Socket socket = new Socket("localhost", port);
        socket.setTcpNoDelay(true);
        exchange(socket, new SaslHandshakeRequestData().setMechanism("PLAIN"));
        exchange(socket, new SaslAuthenticateRequestData().setAuthBytes(Utils.utf8("\0" + user + "\0" + BrokerProperties.PASSWORD)));
        return socket;
    }

    private static ApiMessage exchange(Socket socket, ApiMessage request) throws IOException {
        ApiKeys api = ApiKeys.forId(request.apiKey());
        // Without a client id, a test's default quota for client ids does not throttle this connection.
        RequestHeader header = new RequestHeader(api, api.latestVersion(false), "", 1);
        ByteBuffer body = RequestUtils.serialize(header.data(), header.headerVersion(), request, header.apiVersion());
        socket.getOutputStream().write(ByteBuffer.allocate(4 + body.remaining()).putInt(body.remaining()).put(body).array());
        DataInputStream input = new DataInputStream(socket.getInputStream());
        return AbstractResponse.parseResponse(ByteBuffer.wrap(input.readNBytes(input.readInt())), header).data();
    }

    /** Sends a request in its latest version. Reconnects once, because the broker closes idle connections. */
    @SuppressWarnings("unchecked")
    synchronized <T extends ApiMessage> T send(ApiMessage request) {
        boolean isNewConnection = socket == null;
        try {
            if (isNewConnection) socket = logIn(port, BrokerProperties.HARNESS_USER);
            socket.setSoTimeout(60_000);
            return (T) exchange(socket, request);
        } catch (IOException error) {
            close();
            if (isNewConnection) throw new UncheckedIOException(error);
            return send(request);
        }
    }

    synchronized void close() {
        Utils.closeQuietly(socket, "socket");
        socket = null;
    }

    MetadataResponseData metadata() {
        return lastMetadata = send(new MetadataRequestData().setTopics(null).setAllowAutoTopicCreation(false));
    }

    long metadataEndOffset() { return quorum().highWatermark(); }

    DescribeQuorumResponseData.PartitionData quorum() {
        DescribeQuorumResponseData response = send(DescribeQuorumRequest.singletonRequest(Topic.CLUSTER_METADATA_TOPIC_PARTITION));
        return response.topics().get(0).partitions().get(0);
    }

    List<DescribeConfigsResponseData.DescribeConfigsResourceResult> describeConfigs(ConfigResource.Type type, String name) {
        DescribeConfigsResponseData response = send(new DescribeConfigsRequestData().setResources(List.of(
            new DescribeConfigsRequestData.DescribeConfigsResource().setResourceType(type.id()).setResourceName(name).setConfigurationKeys(null))));
        return response.results().get(0).configs();
    }

    String brokerConfig(int nodeId, String key) {
        return describeConfigs(ConfigResource.Type.BROKER, "" + nodeId).stream().filter(entry -> entry.name().equals(key)).findAny().orElseThrow().value();
    }

    /** Returns the configs that were set with a request, except for the sensitive ones. */
    Map<String, String> dynamicConfigs(ConfigResource.Type type, String name) {
        Map<String, String> values = new HashMap<>();
        for (var entry : describeConfigs(type, name)) {
            boolean isDynamic = DescribeConfigsResponse.ConfigSource.forId(entry.configSource()).source().name().startsWith("DYNAMIC");
            if (isDynamic && entry.value() != null) values.put(entry.name(), entry.value());
        }
        return values;
    }

    ApiVersionsResponseData.FinalizedFeatureKeyCollection features() {
        ApiVersionsResponseData response = send(new ApiVersionsRequestData().setClientSoftwareName("harness").setClientSoftwareVersion("1"));
        return response.finalizedFeatures();
    }

    /** Lowers the features of a new cluster to the levels that the test has asked for. */
    void setFeatureLevels(BootstrapMetadata bootstrap) {
        UpdateFeaturesRequestData request = new UpdateFeaturesRequestData();
        for (var feature : features()) {
            short level = bootstrap.featureLevel(feature.name());
            if (level < feature.maxVersionLevel() && !feature.name().equals("kraft.version")) {
                request.featureUpdates().add(new UpdateFeaturesRequestData.FeatureUpdateKey()
                    .setFeature(feature.name()).setMaxVersionLevel(level).setUpgradeType(UpgradeType.SAFE_DOWNGRADE.code()));
            }
        }
        if (!request.featureUpdates().isEmpty()) Errors.forCode(this.<UpdateFeaturesResponseData>send(request).errorCode()).maybeThrow();
    }
}
