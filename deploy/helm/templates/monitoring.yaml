{{- if .Values.monitoring.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "starling.labels" . | nindent 6 }}
      app.kubernetes.io/component: coordinator
  # The alert rules select job="starling".
  jobLabel: app.kubernetes.io/name
  podMetricsEndpoints:
    - port: page
      path: /metrics
      interval: {{ .Values.monitoring.interval }}
      {{- if include "starling.storeUrl" . }}
      # Tells the alert rules which coordinators stand in for each other.
      relabelings: [{ targetLabel: federation, replacement: {{ printf "%s/%s" .Release.Namespace .Release.Name | quote }} }]
      {{- end }}
      scheme: https
      tlsConfig:
        serverName: localhost
        ca: { secret: { name: {{ .Values.monitoring.observerSecret }}, key: ca.pem } }
        # The same file holds the certificate and its key.
        cert: { secret: { name: {{ .Values.monitoring.observerSecret }}, key: observer.pem } }
        keySecret: { name: {{ .Values.monitoring.observerSecret }}, key: observer.pem }
---
# Workers serve their metrics on the health port.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}-worker
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "starling.labels" . | nindent 6 }}
      app.kubernetes.io/component: worker
  jobLabel: app.kubernetes.io/component
  podMetricsEndpoints:
    - port: health
      path: /metrics
      interval: {{ .Values.monitoring.interval }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "starling.labels" . | nindent 4 }}
spec:
  {{- .Files.Get "alerts.yml" | nindent 2 }}
{{- end }}
