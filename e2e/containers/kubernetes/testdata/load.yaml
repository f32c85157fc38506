apiVersion: v1
kind: Pod
metadata: {name: load}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  volumes: [{name: client, secret: {secretName: client, defaultMode: 0400}}]
  containers:
    - name: load
      image: localhost/malachi-test-load:1
      imagePullPolicy: Never
      args:
        - -api=https://logs.NAMESPACE.svc:4040
        - -kafka=logs.NAMESPACE.svc:9092
        - -key-file=/client/admin.key
        - -tls-ca=/client/trusted.crt
      resources: {requests: {cpu: 50m}}
      volumeMounts: [{name: client, mountPath: /client}]
    - name: tools
      image: localhost/malachi-test-tools:1
      imagePullPolicy: Never
      command: [sleep, "3600"]
      volumeMounts: [{name: client, mountPath: /client}]
