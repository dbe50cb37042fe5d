# The agent's image, plus one program that looks up names with glibc, and one that does with musl.
ARG AGENT_IMAGE

FROM debian:trixie-slim AS build
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev musl-tools
COPY lookups.c /
RUN mkdir /out \
 && gcc -Wall -o /out/lookups-glibc /lookups.c \
 && musl-gcc -Wall -static -o /out/lookups-musl /lookups.c

FROM ${AGENT_IMAGE}
COPY --from=build /out/ /usr/local/bin/
