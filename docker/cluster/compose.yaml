# Three brokers on localhost:9092, :9093 and :9094, which keep all data in PostgreSQL.
#
#   docker compose --file docker/cluster/compose.yaml up --detach --wait
#
# For trying out cluster mode: the password is public, and PostgreSQL has no standby.
# Other containers in this Compose project connect to broker-1:19092 and so on. See docs/how-to/cluster.md.
name: odradek-cluster

x-environment: &environment
  PGPASSWORD: example-password
  # Anyone who can reach the console may read records and delete topics, as on the Kafka port.
  KAFKA_ODRADEK_HTTP_DATA_ACCESS: open
  KAFKA_ODRADEK_CLUSTER_POSTGRES_URL: postgresql://odradek@postgres:5432/odradek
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

volumes:
  database:
