{{- if .Values.coordinator.enabled }}
{{- $name := include "starling.name" (dict "release" .Release "component" "coordinator") }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "starling.labels" . | nindent 4 }}
data:
  coordinator.toml: |
    listen = "0.0.0.0:7077"
    # Served without TLS, for the kubelet's probes.
    health = "0.0.0.0:7082"
    data_dir = "/var/lib/starling/coordinator"
    tls.authority = "/keys/authority.pem"
    tls.hosts = {{ concat (list $name (printf "%s.%s" $name .Release.Namespace) (printf "%s.%s.svc" $name .Release.Namespace) (printf "%s.%s.svc.cluster.local" $name .Release.Namespace) "localhost" "127.0.0.1") .Values.coordinator.hosts | toJson }}
    page.listen = "0.0.0.0:8080"
    # Clients need an observer or operator certificate.
    page.tls = true
    {{- include "starling.config" (dict "value" "coordinator.config" "text" .Values.coordinator.config "tables" (list "tls" "page")) | nindent 4 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  type: {{ .Values.coordinator.service }}
  # Keeps workers connected while the disk is full. The coordinator itself rejects requests that it cannot handle.
  publishNotReadyAddresses: true
  selector: {{- include "starling.labels" . | nindent 4 }}
    app.kubernetes.io/component: coordinator
  ports:
    - { name: grpc, port: 7077, targetPort: grpc }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  replicas: 1
  serviceName: {{ $name }}
  podManagementPolicy: {{ include "starling.coordinatorPolicy" . }}
  selector:
    matchLabels: {{- include "starling.labels" . | nindent 6 }}
      app.kubernetes.io/component: coordinator
  template:
    metadata:
      labels: {{- include "starling.labels" . | nindent 8 }}
        app.kubernetes.io/component: coordinator
      annotations:
        checksum/config: {{ .Values.coordinator | toJson | sha256sum | trunc 16 | quote }}
        {{- with .Values.coordinator.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "starling.pod" . | nindent 6 }}
      {{- include "starling.placement" .Values.coordinator | indent 6 }}
      # A graceful shutdown takes at most 12 s.
      terminationGracePeriodSeconds: 20
      containers:
        - name: coordinator
          {{- include "starling.container" . | nindent 10 }}
          args: [coordinator, --config, /etc/starling/coordinator.toml, --log-format, json]
          {{- with .Values.coordinator.env }}
          env: {{ toJson . }}
          {{- end }}
          {{- with .Values.coordinator.envFrom }}
          envFrom: {{ toJson . }}
          {{- end }}
          ports:
            - { name: grpc, containerPort: 7077 }
            - { name: health, containerPort: 7082 }
            - { name: page, containerPort: 8080 }
          # A restart cannot fix a full disk or an expired certificate, so these fail only the readiness probe.
          startupProbe: { tcpSocket: { port: grpc }, periodSeconds: 2, failureThreshold: 150 }
          livenessProbe: { tcpSocket: { port: grpc }, periodSeconds: 10, failureThreshold: 6 }
          readinessProbe: { grpc: { port: 7082 }, periodSeconds: 5 }
          resources:
            requests: { cpu: {{ .Values.coordinator.cpu | quote }}, memory: {{ .Values.coordinator.memory }} }
            limits: { memory: {{ .Values.coordinator.memory }} }
          volumeMounts:
            - { name: config, mountPath: /etc/starling, readOnly: true }
            - { name: keys, mountPath: /keys, readOnly: true }
            - { name: data, mountPath: /var/lib/starling }
            {{- with .Values.coordinator.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          configMap: { name: {{ $name }} }
        - name: keys
          secret: { secretName: {{ .Values.coordinator.authoritySecret }}, defaultMode: 0440 }
        {{- with .Values.coordinator.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  persistentVolumeClaimRetentionPolicy: { whenDeleted: Retain, whenScaled: Retain }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        # Guarantees that only one pod uses the volume at a time.
        accessModes: [ReadWriteOncePod]
        {{- with .Values.coordinator.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources: { requests: { storage: {{ .Values.coordinator.storage }} } }
{{- end }}
