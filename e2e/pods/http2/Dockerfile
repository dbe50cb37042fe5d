# An HTTP/2 server and client for the failover tests. Python runs ../http2_sessions.py.
FROM debian:trixie-slim
RUN apt-get update \
 && apt-get install --yes --no-install-recommends curl nginx python3 python-is-python3 \
 && rm -rf /var/lib/apt/lists/* /var/cache/apt/*
COPY nginx.conf /etc/nginx/
CMD ["nginx"]
