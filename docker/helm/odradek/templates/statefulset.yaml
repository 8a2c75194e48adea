{{- $name := include "odradek.name" . }}
{{- $isCluster := eq .Values.mode "cluster" }}
{{- $cache := .Values.cluster.cache -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "odradek.metadata" . | nindent 2 }}
  annotations:
    # The next upgrade compares its values with these.
    odradek/upgrade-state: {{ include "odradek.upgradeState" . | fromYaml | toJson | quote }}
spec:
  replicas: {{ include "odradek.replicas" . }}
  serviceName: {{ $name }}
  # Brokers can start in any order. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  {{- if $isCluster }}
  # Let leaders be balanced before a rolling update stops the next broker.
  minReadySeconds: 10
  {{- end }}
  selector:
    matchLabels:
      {{- include "odradek.selectorLabels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "odradek.selectorLabels" . | fromYaml) .Values.podLabels | toYaml | nindent 8 }}
      annotations:
        # Restarts the brokers when their config changes.
        checksum/config: {{ include "odradek.configFiles" . | sha256sum | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      terminationGracePeriodSeconds: {{ div (get .Values.config "odradek.shutdown.timeout.ms") 1000 | add 10 }}
      # A Service named kafka would inject variables such as KAFKA_PORT, which the broker would read as config.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "serviceAccountName" "priorityClassName" "nodeSelector" "affinity" "tolerations" }}
      {{- with get $.Values $key }}{{ dict $key . | toYaml | nindent 6 }}{{ end }}
      {{- end }}
      {{- if $isCluster }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.cluster.zoneSpread }}
          labelSelector:
            matchLabels:
              {{- include "odradek.selectorLabels" . | nindent 14 }}
      {{- if not .Values.affinity }}
      # A second spread constraint would not separate the pods on nodes that have no zone label.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    {{- include "odradek.selectorLabels" . | nindent 20 }}
      {{- end }}
      {{- end }}
      containers:
        - name: broker
          image: {{ print .Values.image.repository ":" .Values.image.tag | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          {{- if $isCluster }}
          # Without the URL, each pod would be a single node that acknowledges records on a temporary volume.
          args:
            - sh
            - -c
            - ': "${KAFKA_ODRADEK_CLUSTER_POSTGRES_URL:?must be set in cluster.postgresUrlSecret or cluster.existingSecret}"; exec /etc/kafka/docker/run'
          {{- with .Values.cluster.existingSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: KAFKA_ADVERTISED_LISTENERS
              value: {{ include "odradek.advertisedListeners" . | quote }}
            {{- if $isCluster }}
            {{- if dig "postgresUrlSecret" "name" "" .Values.cluster }}
            - name: KAFKA_ODRADEK_CLUSTER_POSTGRES_URL
              valueFrom:
                secretKeyRef: {{ toJson .Values.cluster.postgresUrlSecret }}
            {{- end }}
            - name: KAFKA_NODE_ID
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
            # Empty unless Kubernetes copies the label from the node (PodTopologyLabelsAdmission).
            - name: KAFKA_BROKER_RACK
              valueFrom:
                fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            {{- range $listener, $port := include "odradek.listeners" . | fromYaml }}
            - {name: {{ $listener }}, containerPort: {{ $port }}}
            {{- end }}
            - {name: http, containerPort: 9404}
            {{- if .Values.schemaRegistry.enabled }}
            - {name: registry, containerPort: 8081}
            {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          # During log recovery, and while PostgreSQL is unavailable, the broker is live but not ready.
          # The probes need neither TLS nor a login.
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            {{- if $isCluster }}
            # CoreDNS can return the previous pod's address for 30 seconds. Until then, neither an update nor a drain
            # may stop the next broker. Drains ignore minReadySeconds.
            initialDelaySeconds: 30
            {{- end }}
            periodSeconds: 2
            timeoutSeconds: 2
          {{- $resources := deepCopy (.Values.resources | default dict) }}
          {{- if and $isCluster (not $cache.storageClass) }}
          {{- $resources = merge $resources (dict "requests" (dict "ephemeral-storage" $cache.size)) }}
          {{- end }}
          resources:
            {{- toYaml $resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kafka/data}
            - {name: config, mountPath: /mnt/shared/config, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            {{- if .Values.tls.enabled }}
            - {name: tls, mountPath: /etc/odradek/tls, readOnly: true}
            {{- end }}
            {{- if .Values.sasl.enabled }}
            - {name: sasl, mountPath: /etc/odradek/sasl, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        - name: tmp
          emptyDir: {medium: Memory, sizeLimit: 64Mi}
        {{- if and $isCluster $cache.storageClass }}
        - name: data
          ephemeral:
            volumeClaimTemplate:
              spec:
                {{- include "odradek.claim" $cache | nindent 16 }}
        {{- else if $isCluster }}
        - name: data
          emptyDir: {sizeLimit: {{ $cache.size }}}
        {{- end }}
        {{- /* Kubernetes does not start a pod whose Secret lacks one of the listed items. */}}
        {{- if .Values.tls.enabled }}
        - name: tls
          secret:
            secretName: {{ quote .Values.tls.existingSecret }}
            defaultMode: 0440
            items:
              - {key: tls.crt, path: tls.crt}
              - {key: tls.key, path: tls.key}
              - {key: ca.crt, path: ca.crt}
        {{- end }}
        {{- if .Values.sasl.enabled }}
        - name: sasl
          secret:
            secretName: {{ quote .Values.sasl.existingSecret }}
            defaultMode: 0440
            items:
              - {key: admin-password, path: admin-password}
              {{- if $isCluster }}
              - {key: inter-broker-password, path: inter-broker-password}
              {{- end }}
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  {{- if not $isCluster }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        {{- include "odradek.claim" .Values.persistence | nindent 8 }}
  {{- end }}
