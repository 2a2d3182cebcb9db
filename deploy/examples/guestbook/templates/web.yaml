{{- $labels := include "guestbook.labels" (list $ "web") -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-web
spec:
  type: NodePort
  selector:
    {{- $labels | nindent 4 }}
  ports:
    - name: http
      port: 80
      targetPort: http
      {{- with .Values.web.nodePort }}
      nodePort: {{ int . }}
      {{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-web
spec:
  replicas: {{ int .Values.web.replicas }}
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
  template:
    metadata:
      labels:
        {{- $labels | nindent 8 }}
    spec:
      {{- include "guestbook.pod" . | nindent 6 }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- $labels | nindent 14 }}
      containers:
        - name: web
          {{- include "guestbook.container" (list $ "guestbook") | nindent 10 }}
          env:
            {{- /* The kubelet would expand $(NAME) in the title, and reads $$ as $. */}}
            - name: TITLE
              value: {{ .Values.web.title | toString | replace "$" "$$" | quote }}
            {{- include "guestbook.client" . | nindent 12 }}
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
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-web
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- $labels | nindent 6 }}
