{{/* The labels of one component. Takes (list $ "web"). */}}
{{- define "guestbook.labels" -}}
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* The image and privileges of a container. Takes (list $ "postgres"). */}}
{{- define "guestbook.container" -}}
{{- $images := (first .).Values.images -}}
image: {{ printf "%s/%s:%v" $images.registry (last .) $images.tag | quote }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* What every pod has. */}}
{{- define "guestbook.pod" -}}
automountServiceAccountToken: false
securityContext:
  runAsNonRoot: true
  fsGroup: 999
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- with .Values.images.pullSecret }}
imagePullSecrets:
  - name: {{ . | quote }}
{{- end }}
{{- end }}

{{/* The variables with which libpq logs in to the database. */}}
{{- define "guestbook.login" -}}
- name: PGUSER
  value: guestbook
- name: PGPASSWORD
  valueFrom:
    secretKeyRef:
      name: {{ .Values.database.existingSecret | default (print .Release.Name "-database") | quote }}
      key: password
{{- end }}

{{/* The same for a client in another pod, which finds the database by the DNS name of its pod. */}}
{{- define "guestbook.client" -}}
- name: PGHOST
  value: {{ .Release.Name }}-database-0.{{ .Release.Name }}-database
{{ include "guestbook.login" . }}
{{- end }}
