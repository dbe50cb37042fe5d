"""Send 300 HTTP requests to an address, each on a new connection, and count the responses."""

import collections
import http.client
import sys

responses: collections.Counter[str] = collections.Counter()
for _ in range(300):
    connection = http.client.HTTPConnection(sys.argv[1], 80, timeout=10)
    connection.request("GET", "/")
    responses[connection.getresponse().read().decode().strip()] += 1
    connection.close()
for name, count in sorted(responses.items()):
    print(name, count)
