# A kind node image built from packages, for machines that can't pull kindest/node. Build it with
# build.py, which supplies images.tar and the onenth-e2e/programs image (the Kubernetes binaries).

FROM debian:trixie-slim AS netfilter
RUN apt-get update \
 && apt-get install --yes --no-install-recommends iptables nftables

# Only the binaries are needed. Installing the packages would add services and their dependencies.
FROM netfilter AS unpacked
WORKDIR /unpacked
RUN apt-get download catatonit etcd-server \
 && for package in *.deb; do dpkg-deb --extract "$package" .; done


# Substitutes for the images in "kubeadm config images list".

FROM debian:trixie-slim AS pause
COPY --from=unpacked /unpacked/usr/bin/catatonit /usr/local/bin/
ENTRYPOINT ["catatonit", "-P"]

FROM debian:trixie-slim AS etcd
COPY --from=unpacked /unpacked/usr/bin/etcd /usr/bin/
COPY etcd.sh /usr/local/bin/etcd

FROM debian:trixie-slim AS kube-apiserver
COPY --from=onenth-e2e/programs /kube-apiserver /usr/local/bin/

FROM debian:trixie-slim AS kube-controller-manager
COPY --from=onenth-e2e/programs /kube-controller-manager /usr/local/bin/

FROM debian:trixie-slim AS kube-scheduler
COPY --from=onenth-e2e/programs /kube-scheduler /usr/local/bin/

FROM netfilter AS kube-proxy
COPY --from=onenth-e2e/programs /kube-proxy /usr/local/bin/
COPY iptables.sh /usr/local/sbin/iptables
RUN for name in iptables-save iptables-restore ip6tables ip6tables-save ip6tables-restore; do \
      ln --symbolic iptables "/usr/local/sbin/$name"; \
    done

FROM debian:trixie-slim AS coredns
COPY --from=onenth-e2e/programs /coredns /usr/local/bin/
COPY Corefile /
# Use a shell to discard the container's arguments, which point to kubeadm's Corefile.
ENTRYPOINT ["sh", "-c", "exec coredns -conf /Corefile"]


FROM netfilter AS runtime
RUN apt-get install --yes --no-install-recommends \
      catatonit containerd containernetworking-plugins iproute2 runc
COPY --from=onenth-e2e/programs /kubeadm /kubectl /kubelet /usr/bin/
RUN mkdir /kind && kubeadm version --output short >/kind/version
COPY containerd.toml /etc/containerd/config.toml

FROM runtime AS imported
COPY images.tar import-images.sh /
RUN /import-images.sh

FROM runtime AS node
COPY --from=imported /var/lib/containerd /var/lib/containerd
COPY network-rbac.yaml /kind/manifests/default-cni.yaml
COPY systemctl.sh /usr/local/bin/systemctl
COPY network.sh entrypoint.sh /usr/local/bin/
ENTRYPOINT ["catatonit", "--", "entrypoint.sh"]
