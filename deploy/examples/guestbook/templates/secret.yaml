{{- if not .Values.database.existingSecret }}
{{- $name := print .Release.Name "-database" }}
{{- $stored := dig "data" "password" "" (lookup "v1" "Secret" .Release.Namespace $name) }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  annotations:
    # The database's claim outlives `helm uninstall`, so its password must too.
    helm.sh/resource-policy: keep
data:
  password: {{ $stored | default (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
