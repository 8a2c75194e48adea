# Three brokers on localhost:9092, :9093 and :9094, with PostgreSQL and SeaweedFS, an S3 server.
#
#   docker compose --file docker/cluster/compose.yaml up --detach --wait
#
# For trying out cluster mode: the credentials are public, PostgreSQL has no standby, and this SeaweedFS neither
# replicates nor syncs its data. Other containers in this Compose project connect to broker-1:19092 and so on.
# See docs/how-to/cluster.md.
name: odradek-cluster

x-credentials: &credentials
  AWS_ACCESS_KEY_ID: odradek
  AWS_SECRET_ACCESS_KEY: example-secret-key

x-environment: &environment
  <<: *credentials
  AWS_ENDPOINT_URL: http://seaweedfs:8333
  PGPASSWORD: example-password
  # Anyone who can reach the console may read records and delete topics, as on the Kafka port.
  KAFKA_ODRADEK_HTTP_DATA_ACCESS: open
  KAFKA_ODRADEK_CLUSTER_POSTGRES_URL: postgresql://odradek@postgres:5432/odradek
  KAFKA_ODRADEK_OBJECT_STORE_URL: s3://odradek/cluster
  KAFKA_LISTENERS: HOST://:9092,PLAINTEXT://:19092,CONTROLLER://:9093
  KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: HOST:PLAINTEXT,PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
  KAFKA_INTER_BROKER_LISTENER_NAME: PLAINTEXT

# A broker needs no named volume, because its log directory is only a cache.
x-broker: &broker
  build:
    context: ../..
    dockerfile: docker/Dockerfile
  depends_on:
    postgres:
      condition: service_healthy
    create-bucket:
      condition: service_completed_successfully
  healthcheck:
    test: ["CMD", "/etc/kafka/docker/healthcheck"]
    interval: 2s
    timeout: 3s
    retries: 30
  # Must exceed odradek.shutdown.timeout.ms (20 s).
  stop_grace_period: 30s
  restart: unless-stopped

services:
  broker-1:
    <<: *broker
    ports:
      - "127.0.0.1:9092:9092"
      - "127.0.0.1:9404:9404"
    environment:
      <<: *environment
      KAFKA_NODE_ID: "1"
      KAFKA_ADVERTISED_LISTENERS: HOST://localhost:9092,PLAINTEXT://broker-1:19092

  broker-2:
    <<: *broker
    ports:
      - "127.0.0.1:9093:9092"
      - "127.0.0.1:9405:9404"
    environment:
      <<: *environment
      KAFKA_NODE_ID: "2"
      KAFKA_ADVERTISED_LISTENERS: HOST://localhost:9093,PLAINTEXT://broker-2:19092

  broker-3:
    <<: *broker
    ports:
      - "127.0.0.1:9094:9092"
      - "127.0.0.1:9406:9404"
    environment:
      <<: *environment
      KAFKA_NODE_ID: "3"
      KAFKA_ADVERTISED_LISTENERS: HOST://localhost:9094,PLAINTEXT://broker-3:19092

  postgres:
    image: postgres:15.14
    environment:
      POSTGRES_USER: odradek
      POSTGRES_PASSWORD: example-password
    volumes:
      - database:/var/lib/postgresql/data
    healthcheck:
      test: ["CMD", "pg_isready", "--host=127.0.0.1", "--username=odradek"]
      interval: 2s
      timeout: 3s
      retries: 30
    restart: unless-stopped

  seaweedfs:
    image: chrislusf/seaweedfs:4.18
    command:
      - server
      - -s3
      - -dir=/data
      - -ip=seaweedfs
      - -master.peers=none
      - -master.volumePreallocate=false
    environment: *credentials
    volumes:
      - objects:/data
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://seaweedfs:8333/healthz"]
      interval: 2s
      timeout: 3s
      retries: 30
    restart: unless-stopped

  create-bucket:
    image: chrislusf/seaweedfs:4.18
    entrypoint: ["sh", "-c", "echo 's3.bucket.create -name odradek' | weed shell -master=seaweedfs:9333"]
    depends_on:
      seaweedfs:
        condition: service_healthy

volumes:
  database:
  objects:
