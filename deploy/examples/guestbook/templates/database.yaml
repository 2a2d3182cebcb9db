{{- $labels := include "guestbook.labels" (list $ "database") -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-database
spec:
  clusterIP: None
  selector:
    {{- $labels | nindent 4 }}
  ports:
    - name: postgres
      port: 5432
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-database
spec:
  serviceName: {{ .Release.Name }}-database
  replicas: 1
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  template:
    metadata:
      labels:
        {{- $labels | nindent 8 }}
    spec:
      {{- include "guestbook.pod" . | nindent 6 }}
      containers:
        - name: postgres
          {{- include "guestbook.container" (list $ "postgres") | nindent 10 }}
          args: [start-postgres, -c, max_connections={{ int .Values.database.maxConnections }}]
          env:
            - name: PGDATA
              value: /data/postgres
            - name: PGHOST
              value: 127.0.0.1
            {{- include "guestbook.login" . | nindent 12 }}
          ports:
            - name: postgres
              containerPort: 5432
          readinessProbe:
            exec:
              command: [pg_isready]
            periodSeconds: 2
            timeoutSeconds: 5
          resources:
            requests:
              cpu: 50m
              memory: 128Mi
          volumeMounts:
            - name: data
              mountPath: /data
            # For restoring. It also gets the claim bound before the first dump, which `helm --wait` waits for.
            - name: dumps
              mountPath: /dumps
              readOnly: true
      volumes:
        - name: dumps
          persistentVolumeClaim:
            claimName: {{ .Release.Name }}-dumps
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: {{ .Values.database.size | quote }}
