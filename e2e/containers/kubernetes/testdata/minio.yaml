apiVersion: v1
kind: Service
metadata: {name: minio}
spec:
  selector: {app: minio}
  ports: [{port: 9000}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: minio}
spec:
  serviceName: minio
  selector: {matchLabels: {app: minio}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
  template:
    metadata: {labels: {app: minio}}
    spec:
      enableServiceLinks: false
      containers:
        - name: minio
          image: localhost/malachi-test-tools:1
          imagePullPolicy: Never
          command: [minio, server, /data]
          env:
            - {name: HOME, value: /tmp}
            - {name: MINIO_UPDATE, value: "off"}
            - {name: MINIO_BROWSER, value: "off"}
            - {name: MINIO_ROOT_USER, value: root-key}
            - {name: MINIO_ROOT_PASSWORD, value: root-key}
            - {name: MC_HOST_minio, value: "http://root-key:root-key@127.0.0.1:9000"}
          resources: {requests: {cpu: 50m}}
          readinessProbe: {httpGet: {path: /minio/health/cluster, port: 9000}, periodSeconds: 2, timeoutSeconds: 5}
          volumeMounts: [{name: data, mountPath: /data}]
