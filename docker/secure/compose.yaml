# A broker with TLS, SASL and ACLs on localhost:9092, and its console on https://localhost:9404.
#
#   docker/secure/generate-secrets
#   docker compose --file docker/secure/compose.yaml up --detach --wait
#
# Other containers in this Compose project connect to broker:19092. See docs/how-to/containers.md.
name: odradek-secure

services:
  broker:
    build:
      context: ../..
      dockerfile: docker/Dockerfile
    image: odradek:0.3.0
    ports:
      - "127.0.0.1:9092:9092"
      - "127.0.0.1:9404:9404"
    # No secret is in the environment, where `docker inspect` would show it.
    environment:
      KAFKA_LISTENERS: HOST://:9092,INTERNAL://:19092
      KAFKA_ADVERTISED_LISTENERS: HOST://localhost:9092,INTERNAL://broker:19092
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: HOST:SASL_SSL,INTERNAL:SASL_SSL
      KAFKA_INTER_BROKER_LISTENER_NAME: INTERNAL
      KAFKA_SSL_KEYSTORE_TYPE: PKCS12
      KAFKA_SSL_KEYSTORE_FILENAME: broker.p12
      KAFKA_SSL_KEYSTORE_CREDENTIALS: keystore.password
      KAFKA_SSL_KEY_CREDENTIALS: keystore.password
      # The JAAS file defines the PLAIN user admin, who creates SCRAM users and their ACLs.
      KAFKA_SASL_ENABLED_MECHANISMS: PLAIN,SCRAM-SHA-512
      KAFKA_SASL_MECHANISM_INTER_BROKER_PROTOCOL: PLAIN
      KAFKA_OPTS: -Djava.security.auth.login.config=/etc/kafka/secrets/jaas.conf
      KAFKA_AUTHORIZER_CLASS_NAME: org.apache.kafka.metadata.authorizer.StandardAuthorizer
      KAFKA_SUPER_USERS: User:admin
      KAFKA_ODRADEK_HTTP_SSL_ENABLE: "true"
    volumes:
      - data:/var/lib/kafka/data
      - ./secrets/broker:/etc/kafka/secrets:ro
    healthcheck:
      test: ["CMD", "/etc/kafka/docker/healthcheck"]
      interval: 2s
      timeout: 3s
      retries: 15
    # Must exceed odradek.shutdown.timeout.ms (20 s).
    stop_grace_period: 30s
    restart: unless-stopped

volumes:
  data:
