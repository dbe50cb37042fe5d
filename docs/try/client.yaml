# A client that connects to both Services in web.yaml 50 times per second. Every second, it logs
# how many connection attempts failed or took longer than 250 ms.
apiVersion: apps/v1
kind: Deployment
metadata: {name: client}
spec:
  selector:
    matchLabels: {app: client}
  template:
    metadata:
      labels: {app: client}
    spec:
      terminationGracePeriodSeconds: 1 # Python ignores SIGTERM when it runs as PID 1.
      containers:
        - name: client
          image: onenth:0.4.0
          command: [python, -c]
          args:
            - |
              import http.client, pathlib, socket, time
              from concurrent.futures import ThreadPoolExecutor

              RATE = 50

              def server_name(address):
                  connection = http.client.HTTPConnection(address, timeout=2)
                  connection.request("GET", "/")
                  return connection.getresponse().read()

              def wait_for(service):
                  """Wait until all three servers respond, then return the Service's cluster IP."""
                  while True:
                      try:
                          address = socket.gethostbyname(service)
                          if len({server_name(address) for _ in range(30)}) >= 3:
                              return address
                      except OSError as error:
                          print(f"waiting for {service}: {error}")
                      time.sleep(0.5)

              def connect_fails(address):
                  try:
                      socket.create_connection((address, 80), timeout=0.25).close()
                  except OSError:
                      return True
                  return False

              def log(second, attempts):
                  protected, plain = (sum(c.result() for c in each) for each in attempts.values())
                  print(
                      f"{second}  with failover: {protected:2} of {RATE} failed"
                      f"    without: {plain:2} of {RATE} failed"
                  )

              addresses = wait_for("web"), wait_for("web-without-failover")
              pathlib.Path("/tmp/ready").touch()
              # Use threads so that a slow attempt doesn't delay the next one.
              threads = ThreadPoolExecutor(2 * RATE)
              while True:
                  second = time.strftime("%H:%M:%S")
                  attempts = {address: [] for address in addresses}
                  for _ in range(RATE):
                      for address in addresses:
                          attempts[address].append(threads.submit(connect_fails, address))
                      time.sleep(1 / RATE - time.monotonic() % (1 / RATE))
                  threads.submit(log, second, attempts)
          readinessProbe:
            exec: {command: [test, -e, /tmp/ready]}
            periodSeconds: 1
