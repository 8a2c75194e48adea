# Broker config. Overrides the image's defaults.properties.
apiVersion: v1
kind: ConfigMap
metadata:
  name: odradek
  labels:
    app.kubernetes.io/name: odradek
data:
  server.properties: |
    listeners=PLAINTEXT://:9092,CONTROLLER://:9093
    # The pod's DNS name in the headless service, for clients inside the cluster.
    advertised.listeners=PLAINTEXT://odradek-0.odradek:9092
    controller.listener.names=CONTROLLER
    # Use a subdirectory, because the volume root contains lost+found.
    log.dirs=/var/lib/kafka/data/logs
    odradek.http.listener=0.0.0.0:9404
    # Must be shorter than the StatefulSet's terminationGracePeriodSeconds.
    odradek.shutdown.timeout.ms=20000
    num.partitions=3
