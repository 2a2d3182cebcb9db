# Three copies of a small web server, a Service in front of them, and a greeting from a ConfigMap.
#
#   kubectl apply -f deploy/examples/web.yaml
#   kubectl rollout status deployment/web
#   kubectl get service web        its ClusterIP answers on port 80, each node on port 30080
#
# The image is built by `tricorn up` and comes with every worker; tricorn.local/web:v2 is there to roll to.
apiVersion: v1
kind: ConfigMap
metadata:
  name: web
data:
  greeting: hello from a ConfigMap
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
  labels:
    app: web
spec:
  replicas: 3
  selector:
    matchLabels:
      app: web
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  template:
    metadata:
      labels:
        app: web
    spec:
      terminationGracePeriodSeconds: 10
      containers:
        - name: web
          image: tricorn.local/web:v1
          imagePullPolicy: IfNotPresent
          ports:
            - name: http
              containerPort: 8080
          env:
            - name: DRAIN # seconds to go on serving after SIGTERM
              value: "5"
          readinessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 1
          resources:
            requests:
              cpu: 10m
              memory: 16Mi
          volumeMounts:
            - name: config
              mountPath: /config
      volumes:
        - name: config
          configMap:
            name: web
---
apiVersion: v1
kind: Service
metadata:
  name: web
spec:
  type: NodePort
  selector:
    app: web
  ports:
    - name: http
      port: 80
      targetPort: http
      nodePort: 30080
