# Headless service that provides the bootstrap address and the pod's DNS name, odradek-0.odradek.
apiVersion: v1
kind: Service
metadata:
  name: odradek
  labels:
    app.kubernetes.io/name: odradek
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: odradek
  # Let clients connect as soon as the port is open, without waiting for the readiness probe.
  publishNotReadyAddresses: true
  ports:
    - name: kafka
      port: 9092
      targetPort: kafka
    - name: controller
      port: 9093
      targetPort: controller
