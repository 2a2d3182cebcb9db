# Generated from the chart in guestbook/ by deploy/examples/render. deploy/example creates the Secret that this refers to.
---
# Source: guestbook/templates/web.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: guestbook-web
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/instance: "guestbook"
      app.kubernetes.io/component: web
---
# Source: guestbook/templates/dumps.yaml
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: guestbook-dumps
  annotations:
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: "1Gi"
---
# Source: guestbook/templates/database.yaml
apiVersion: v1
kind: Service
metadata:
  name: guestbook-database
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/instance: "guestbook"
    app.kubernetes.io/component: database
  ports:
    - name: postgres
      port: 5432
---
# Source: guestbook/templates/web.yaml
apiVersion: v1
kind: Service
metadata:
  name: guestbook-web
spec:
  type: NodePort
  selector:
    app.kubernetes.io/instance: "guestbook"
    app.kubernetes.io/component: web
  ports:
    - name: http
      port: 80
      targetPort: http
      nodePort: 30081
---
# Source: guestbook/templates/web.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: guestbook-web
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/instance: "guestbook"
      app.kubernetes.io/component: web
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: "guestbook"
        app.kubernetes.io/component: web
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/instance: "guestbook"
              app.kubernetes.io/component: web
      containers:
        - name: web
          image: "tricorn.local/guestbook:1"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          env:
            - name: TITLE
              value: "Guestbook"
            - name: PGHOST
              value: guestbook-database-0.guestbook-database
            - name: PGUSER
              value: guestbook
            - name: PGPASSWORD
              valueFrom:
                secretKeyRef:
                  name: "guestbook-database"
                  key: password
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:
            # Keeps serving until every worker has stopped sending requests here.
            preStop:
              sleep:
                seconds: 3
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
---
# Source: guestbook/templates/database.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: guestbook-database
spec:
  serviceName: guestbook-database
  replicas: 1
  selector:
    matchLabels:
      app.kubernetes.io/instance: "guestbook"
      app.kubernetes.io/component: database
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: "guestbook"
        app.kubernetes.io/component: database
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        fsGroup: 999
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: postgres
          image: "tricorn.local/postgres:1"
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          args: [start-postgres, -c, max_connections=50]
          env:
            - name: PGDATA
              value: /data/postgres
            - name: PGHOST
              value: 127.0.0.1
            - name: PGUSER
              value: guestbook
            - name: PGPASSWORD
              valueFrom:
                secretKeyRef:
                  name: "guestbook-database"
                  key: password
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
            claimName: guestbook-dumps
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: "1Gi"
---
# Source: guestbook/templates/dumps.yaml
apiVersion: batch/v1
kind: CronJob
metadata:
  name: guestbook-dump
spec:
  schedule: "*/10 * * * *"
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      activeDeadlineSeconds: 300
      template:
        metadata:
          labels:
            app.kubernetes.io/instance: "guestbook"
            app.kubernetes.io/component: dump
        spec:
          automountServiceAccountToken: false
          securityContext:
            runAsNonRoot: true
            fsGroup: 999
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
          restartPolicy: OnFailure
          containers:
            - name: dump
              image: "tricorn.local/postgres:1"
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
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
                  ls -r *.sql | tail -n +7 | xargs -r rm
              env:
                - name: PGHOST
                  value: guestbook-database-0.guestbook-database
                - name: PGUSER
                  value: guestbook
                - name: PGPASSWORD
                  valueFrom:
                    secretKeyRef:
                      name: "guestbook-database"
                      key: password
              volumeMounts:
                - name: dumps
                  mountPath: /dumps
          volumes:
            - name: dumps
              persistentVolumeClaim:
                claimName: guestbook-dumps
