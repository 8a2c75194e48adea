# Keep replicas at 1. Each additional pod would be a separate cluster; for several brokers, see ../cluster/kubernetes.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: odradek
  labels:
    app.kubernetes.io/name: odradek
spec:
  replicas: 1
  serviceName: odradek
  selector:
    matchLabels:
      app.kubernetes.io/name: odradek
  template:
    metadata:
      labels:
        app.kubernetes.io/name: odradek
    spec:
      # Must exceed odradek.shutdown.timeout.ms, to allow for draining, flushing and checkpointing.
      terminationGracePeriodSeconds: 30
      # A service named kafka would inject variables such as KAFKA_PORT, which the broker would read as config.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: broker
          image: odradek:dev
          ports:
            - name: kafka
              containerPort: 9092
            - name: controller
              containerPort: 9093
            - name: http
              containerPort: 9404
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          # During log recovery the broker is live but not ready.
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
          resources:
            requests:
              cpu: 250m
              memory: 256Mi
            # The limit includes the page cache. The broker uses up to half of it to cache written data.
            limits:
              memory: 3Gi
          volumeMounts:
            - name: data
              mountPath: /var/lib/kafka/data
            - name: config
              mountPath: /mnt/shared/config
              readOnly: true
            - name: secrets
              mountPath: /etc/kafka/secrets
      volumes:
        - name: config
          configMap:
            name: odradek
        - name: secrets
          emptyDir:
            medium: Memory
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: ["ReadWriteOnce"]
        resources:
          requests:
            storage: 20Gi
