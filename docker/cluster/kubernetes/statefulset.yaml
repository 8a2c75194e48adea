# Scale freely: brokers keep no data of their own. Requires Kubernetes 1.28 or later for the pod-index label.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: odradek
  labels:
    app.kubernetes.io/name: odradek
spec:
  replicas: 3
  podManagementPolicy: Parallel
  # Let leaders be balanced before a rolling update stops the next broker.
  minReadySeconds: 10
  serviceName: odradek
  selector:
    matchLabels:
      app.kubernetes.io/name: odradek
  template:
    metadata:
      labels:
        app.kubernetes.io/name: odradek
    spec:
      # Must exceed odradek.shutdown.timeout.ms, to allow for the handover of partitions.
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
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: odradek
      containers:
        - name: broker
          image: odradek:dev
          envFrom:
            - secretRef:
                name: odradek
          env:
            - name: KAFKA_NODE_ID
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            # The pod's DNS name in the headless service, for clients in this namespace.
            - name: KAFKA_ADVERTISED_LISTENERS
              value: PLAINTEXT://odradek-$(KAFKA_NODE_ID).odradek:9092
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
          # While PostgreSQL is unavailable, the broker is live but not ready.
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
              ephemeral-storage: 20Gi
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
        # A cache, which the broker discards at startup.
        - name: data
          emptyDir: {}
        - name: config
          configMap:
            name: odradek
        - name: secrets
          emptyDir:
            medium: Memory
