# Runs one pod per host, with all of the host's GPUs. Set the image, claimName and the arguments.
# parallelism, completions and JAXDEC_PROCESSES must be equal.
# Usage: kubectl apply -f THIS_FILE   (needs the JobSet controller)
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: jaxdec
spec:
  # When a pod fails (code 1), or is evicted or late (code 75), all pods restart and resume from
  # the newest checkpoint. An invalid config (code 2) or divergence (code 3) fails the JobSet.
  failurePolicy:
    maxRestarts: 100
    rules:
      - name: restartCannotHelp
        action: FailJobSet
        onJobFailureReasons: [PodFailurePolicy]
  network:
    enableDNSHostnames: true
    publishNotReadyAddresses: true
  replicatedJobs:
    - name: workers
      replicas: 1
      template:
        spec:
          completionMode: Indexed
          parallelism: 2
          completions: 2
          backoffLimit: 0
          podFailurePolicy:
            rules:
              - action: FailJob
                onExitCodes:
                  containerName: train
                  operator: In
                  values: [2, 3]
          template:
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 120
              containers:
                - name: train
                  image: REGISTRY/jaxdec:TAG
                  command: [python, -m, jaxdec]
                  args: ["--config=quickstart", "--config.elastic=True", "--workdir=/runs/quickstart"]
                  env:
                    - name: JAXDEC_PROCESSES # each pod's index is in JOB_COMPLETION_INDEX
                      value: "2"
                    - name: JAXDEC_JOB_TOKEN # only pods of this Job can join the run
                      valueFrom:
                        fieldRef:
                          fieldPath: metadata.labels['batch.kubernetes.io/controller-uid']
                    - name: JAXDEC_JOB_ID # after a restart, the job reuses the runs that it finished
                      valueFrom:
                        fieldRef:
                          fieldPath: metadata.labels['jobset.sigs.k8s.io/jobset-uid']
                    - name: JAXDEC_RESTART_COUNT
                      valueFrom:
                        fieldRef:
                          fieldPath: metadata.labels['jobset.sigs.k8s.io/restart-attempt']
                    - name: JAXDEC_NOTICE_SECONDS # the grace period; a slower save warns
                      value: '120'
                    - name: JAXDEC_DIVERGED_EXIT_CODE # in place of 1, which a lost pod causes too
                      value: '3'
                    - name: JAX_COORDINATOR_ADDRESS
                      value: jaxdec-workers-0-0.jaxdec:9999
                  resources:
                    limits:
                      nvidia.com/gpu: 8
                  volumeMounts:
                    - name: runs
                      mountPath: /runs
                    - name: shared-memory # for NCCL
                      mountPath: /dev/shm
              volumes:
                - name: runs
                  persistentVolumeClaim:
                    claimName: runs # ReadWriteMany: all pods write the checkpoints
                - name: shared-memory
                  emptyDir:
                    medium: Memory
