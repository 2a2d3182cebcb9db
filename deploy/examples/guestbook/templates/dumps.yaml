apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}-dumps
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: {{ .Values.dumps.size | quote }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-dump
spec:
  schedule: {{ .Values.dumps.schedule | quote }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      activeDeadlineSeconds: 300
      template:
        metadata:
          labels:
            {{- include "guestbook.labels" (list $ "dump") | nindent 12 }}
        spec:
          {{- include "guestbook.pod" . | nindent 10 }}
          restartPolicy: OnFailure
          containers:
            - name: dump
              {{- include "guestbook.container" (list $ "postgres") | nindent 14 }}
              workingDir: /dumps
              command:
                - sh
                - -euc
                - |
                  # Only a complete dump gets a name that ends in .sql, and only then are older ones deleted.
                  trap 'rm -f "$HOSTNAME.partial"' EXIT
                  pg_dump --clean --if-exists --file "$HOSTNAME.partial"
                  mv "$HOSTNAME.partial" "`date -u +%Y-%m-%dT%H-%M-%S`.sql"
                  sync .
                  ls -r *.sql | tail -n +{{ add1 .Values.dumps.keep }} | xargs -r rm
              env:
                {{- include "guestbook.client" . | nindent 16 }}
              volumeMounts:
                - name: dumps
                  mountPath: /dumps
          volumes:
            - name: dumps
              persistentVolumeClaim:
                claimName: {{ .Release.Name }}-dumps
