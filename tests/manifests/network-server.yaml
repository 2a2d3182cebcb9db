# A pod on NODE that serves its name at /hostname and the client's address at /cgi-bin/peer.
apiVersion: v1
kind: Pod
metadata: {name: web-NODE, labels: {app: web, node: NODE}}
spec:
  nodeName: NODE
  terminationGracePeriodSeconds: 0
  containers:
  - name: web
    image: tricorn.local/busybox:1
    command:
    - sh
    - -c
    - |
      mkdir -p /www/cgi-bin
      hostname > /www/hostname
      printf '#!/bin/sh\necho Content-Type: text/plain\necho\necho "$REMOTE_ADDR"\n' > /www/cgi-bin/peer
      chmod +x /www/cgi-bin/peer
      exec httpd -f -p 8080 -h /www
