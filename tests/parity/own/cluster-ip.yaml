# Cluster IPs, ports and protocols, and slices of every form.
last: &last '-m comment --comment "kubernetes service nodeports; NOTE: this must be the last rule in this chain" -m addrtype --dst-type LOCAL ! -d 127.0.0.0/8 -j KUBE-NODEPORTS'
cases:
  - name: two endpoints, pods told by a range
    config: {detectLocal: {mode: ClusterCIDR, value: 10.64.0.0/16}}
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, clusterIPs: [10.96.0.1], ipFamilies: [IPv4], ports: [{name: http, protocol: TCP, port: 80}]}
    endpointSlices:
      - metadata: {namespace: shop, name: web-1, labels: {kubernetes.io/service-name: web}}
        addressType: IPv4
        ports: [{name: http, protocol: TCP, port: 8080}]
        endpoints:
          - {addresses: [10.64.0.2], conditions: {ready: true}, nodeName: node-b}
          - {addresses: [10.64.0.1], conditions: {ready: true}, nodeName: node-a}
    expected:
      nat:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j KUBE-SVC-67NZLRHBNDSAWJRO
          - *last
        KUBE-SVC-67NZLRHBNDSAWJRO:
          - -m comment --comment "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 ! -s 10.64.0.0/16 -j KUBE-MARK-MASQ
          - -m comment --comment "shop/web:http -> 10.64.0.1:8080" -m statistic --mode random --probability 0.5000000000 -j KUBE-SEP-KZ2AHDPWGJUWU6GP
          - -m comment --comment "shop/web:http -> 10.64.0.2:8080" -j KUBE-SEP-KEUHPB6KNPQKOBWX
        KUBE-SEP-KZ2AHDPWGJUWU6GP:
          - -m comment --comment shop/web:http -s 10.64.0.1 -j KUBE-MARK-MASQ
          - -m comment --comment shop/web:http -m tcp -p tcp -j DNAT --to-destination 10.64.0.1:8080
        KUBE-SEP-KEUHPB6KNPQKOBWX:
          - -m comment --comment shop/web:http -s 10.64.0.2 -j KUBE-MARK-MASQ
          - -m comment --comment shop/web:http -m tcp -p tcp -j DNAT --to-destination 10.64.0.2:8080

  - name: three endpoints share by a third, a half, and the rest; addresses sort as text
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}]}
    endpointSlices:
      - metadata: {namespace: shop, name: web-1, labels: {kubernetes.io/service-name: web}}
        addressType: IPv4
        ports: [{name: http, port: 8080}]
        endpoints: [{addresses: [10.64.0.9]}, {addresses: [10.64.0.10]}, {addresses: [10.64.0.100]}]
    expected:
      nat:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j KUBE-SVC-67NZLRHBNDSAWJRO
          - *last
        KUBE-SVC-67NZLRHBNDSAWJRO:
          - -m comment --comment "shop/web:http -> 10.64.0.100:8080" -m statistic --mode random --probability 0.3333333333 -j KUBE-SEP-IAYAX5S4KEXKAISM
          - -m comment --comment "shop/web:http -> 10.64.0.10:8080" -m statistic --mode random --probability 0.5000000000 -j KUBE-SEP-TCUDOYO6XOTE6ULS
          - -m comment --comment "shop/web:http -> 10.64.0.9:8080" -j KUBE-SEP-DAU65TZFHTKUDSOI
        KUBE-SEP-IAYAX5S4KEXKAISM:
          - -m comment --comment shop/web:http -s 10.64.0.100 -j KUBE-MARK-MASQ
          - -m comment --comment shop/web:http -m tcp -p tcp -j DNAT --to-destination 10.64.0.100:8080
        KUBE-SEP-TCUDOYO6XOTE6ULS:
          - -m comment --comment shop/web:http -s 10.64.0.10 -j KUBE-MARK-MASQ
          - -m comment --comment shop/web:http -m tcp -p tcp -j DNAT --to-destination 10.64.0.10:8080
        KUBE-SEP-DAU65TZFHTKUDSOI:
          - -m comment --comment shop/web:http -s 10.64.0.9 -j KUBE-MARK-MASQ
          - -m comment --comment shop/web:http -m tcp -p tcp -j DNAT --to-destination 10.64.0.9:8080

  - name: no slice at all is a refusal
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}]}
    endpointSlices: []
    expected:
      filter:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http has no endpoints" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j REJECT

  - name: a slice with null endpoints and null ports is a refusal too
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}]}
    endpointSlices:
      - metadata: {namespace: shop, name: web-1, labels: {kubernetes.io/service-name: web}}
        addressType: IPv4
        ports: null
        endpoints: null
    expected:
      filter:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http has no endpoints" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j REJECT

  - name: ports are matched by name and protocol, and one without a number is ignored
    services:
      - metadata: {namespace: shop, name: web}
        spec:
          type: ClusterIP
          clusterIP: 10.96.0.1
          ports: [{name: http, port: 80}, {name: admin, port: 81}, {name: other, port: 82}]
    endpointSlices:
      - metadata: {namespace: shop, name: web-1, labels: {kubernetes.io/service-name: web}}
        addressType: IPv4
        ports: [{name: http, port: 8080, protocol: UDP}, {name: admin}, {name: other, port: 8082}]
        endpoints: [{addresses: [10.64.0.1]}]
    expected:
      filter:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http has no endpoints" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j REJECT
          - -m comment --comment "shop/web:admin has no endpoints" -m tcp -p tcp -d 10.96.0.1 --dport 81 -j REJECT
      nat:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:other cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 82 -j KUBE-SVC-WI6HT4DSM6LSIUAO
          - *last
        KUBE-SVC-WI6HT4DSM6LSIUAO:
          - -m comment --comment "shop/web:other -> 10.64.0.1:8082" -j KUBE-SEP-R2J7HAALDINMW4K3
        KUBE-SEP-R2J7HAALDINMW4K3:
          - -m comment --comment shop/web:other -s 10.64.0.1 -j KUBE-MARK-MASQ
          - -m comment --comment shop/web:other -m tcp -p tcp -j DNAT --to-destination 10.64.0.1:8082

  - name: one number over TCP and UDP is two service ports
    services:
      - metadata: {namespace: kube-system, name: kube-dns}
        spec:
          type: ClusterIP
          clusterIP: 10.96.0.10
          ports: [{name: dns, protocol: UDP, port: 53}, {name: dns-tcp, protocol: TCP, port: 53}]
    endpointSlices:
      - metadata: {namespace: kube-system, name: kube-dns-1, labels: {kubernetes.io/service-name: kube-dns}}
        addressType: IPv4
        ports: [{name: dns, protocol: UDP, port: 53}, {name: dns-tcp, protocol: TCP, port: 53}]
        endpoints: [{addresses: [10.64.0.1]}]
    expected:
      nat:
        KUBE-SERVICES:
          - -m comment --comment "kube-system/kube-dns:dns cluster IP" -m udp -p udp -d 10.96.0.10 --dport 53 -j KUBE-SVC-TCOU7JCQXEZGVUNU
          - -m comment --comment "kube-system/kube-dns:dns-tcp cluster IP" -m tcp -p tcp -d 10.96.0.10 --dport 53 -j KUBE-SVC-ERIFXISQEP7F7OF4
          - *last
        KUBE-SVC-TCOU7JCQXEZGVUNU:
          - -m comment --comment "kube-system/kube-dns:dns -> 10.64.0.1:53" -j KUBE-SEP-Z5QSGFNIZSXCJ6KU
        KUBE-SVC-ERIFXISQEP7F7OF4:
          - -m comment --comment "kube-system/kube-dns:dns-tcp -> 10.64.0.1:53" -j KUBE-SEP-YUABYJ6V3RAQ2PJB
        KUBE-SEP-Z5QSGFNIZSXCJ6KU:
          - -m comment --comment kube-system/kube-dns:dns -s 10.64.0.1 -j KUBE-MARK-MASQ
          - -m comment --comment kube-system/kube-dns:dns -m udp -p udp -j DNAT --to-destination 10.64.0.1:53
        KUBE-SEP-YUABYJ6V3RAQ2PJB:
          - -m comment --comment kube-system/kube-dns:dns-tcp -s 10.64.0.1 -j KUBE-MARK-MASQ
          - -m comment --comment kube-system/kube-dns:dns-tcp -m tcp -p tcp -j DNAT --to-destination 10.64.0.1:53

  - name: SCTP
    services:
      - metadata: {namespace: telco, name: mme}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, ports: [{name: s1ap, protocol: SCTP, port: 36412}]}
    endpointSlices:
      - metadata: {namespace: telco, name: mme-1, labels: {kubernetes.io/service-name: mme}}
        addressType: IPv4
        ports: [{name: s1ap, protocol: SCTP, port: 36412}]
        endpoints: [{addresses: [10.64.0.1]}]
    expected:
      nat:
        KUBE-SERVICES:
          - -m comment --comment "telco/mme:s1ap cluster IP" -m sctp -p sctp -d 10.96.0.1 --dport 36412 -j KUBE-SVC-TUWMVEN2AXT6RSJE
          - *last
        KUBE-SVC-TUWMVEN2AXT6RSJE:
          - -m comment --comment "telco/mme:s1ap -> 10.64.0.1:36412" -j KUBE-SEP-42SVIPVNHPRV5LLF
        KUBE-SEP-42SVIPVNHPRV5LLF:
          - -m comment --comment telco/mme:s1ap -s 10.64.0.1 -j KUBE-MARK-MASQ
          - -m comment --comment telco/mme:s1ap -m sctp -p sctp -j DNAT --to-destination 10.64.0.1:36412

  - name: a port without a name has no colon in comments and in what is hashed
    services:
      - metadata: {namespace: default, name: nginx}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, ports: [{port: 80}]}
    endpointSlices:
      - metadata: {namespace: default, name: nginx-1, labels: {kubernetes.io/service-name: nginx}}
        addressType: IPv4
        ports: [{name: "", port: 80}]
        endpoints: [{addresses: [10.64.0.1]}]
    expected:
      nat:
        KUBE-SERVICES:
          - -m comment --comment "default/nginx cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j KUBE-SVC-2CMXP7HKUVJN7L6M
          - *last
        KUBE-SVC-2CMXP7HKUVJN7L6M:
          - -m comment --comment "default/nginx -> 10.64.0.1:80" -j KUBE-SEP-EMF5NRN43MZAFBEC
        KUBE-SEP-EMF5NRN43MZAFBEC:
          - -m comment --comment default/nginx -s 10.64.0.1 -j KUBE-MARK-MASQ
          - -m comment --comment default/nginx -m tcp -p tcp -j DNAT --to-destination 10.64.0.1:80

  - name: headless and external names have no rules
    services:
      - metadata: {namespace: shop, name: headless}
        spec: {type: ClusterIP, clusterIP: None, clusterIPs: [None], ipFamilies: [IPv4], ports: [{name: http, port: 80}]}
      - metadata: {namespace: shop, name: elsewhere}
        spec: {type: ExternalName, externalName: www.example.com, ports: [{name: http, port: 80}]}
    endpointSlices:
      - metadata: {namespace: shop, name: headless-1, labels: {kubernetes.io/service-name: headless}}
        addressType: IPv4
        ports: [{name: http, port: 8080}]
        endpoints: [{addresses: [10.64.0.1]}]
    expected: {}

  - name: slices of other kinds are ignored, an address in two slices counts once
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}]}
    endpointSlices:
      - metadata: {namespace: shop, name: web-4, labels: {kubernetes.io/service-name: web}}
        addressType: IPv4
        ports: [{name: http, port: 8080}]
        endpoints: [{addresses: [10.64.0.1]}, {addresses: ["fd00:10:64::1"]}]
      - metadata: {namespace: shop, name: web-again, labels: {kubernetes.io/service-name: web}}
        addressType: IPv4
        ports: [{name: http, port: 8080}]
        endpoints: [{addresses: [10.64.0.1]}]
      - metadata: {namespace: shop, name: web-6, labels: {kubernetes.io/service-name: web}}
        addressType: IPv6
        ports: [{name: http, port: 8080}]
        endpoints: [{addresses: ["fd00:10:64::2"]}]
      - metadata: {namespace: shop, name: web-names, labels: {kubernetes.io/service-name: web}}
        addressType: FQDN
        ports: [{name: http, port: 8080}]
        endpoints: [{addresses: [web.example.com]}]
      - metadata: {namespace: other, name: web-1, labels: {kubernetes.io/service-name: web}}
        addressType: IPv4
        ports: [{name: http, port: 8080}]
        endpoints: [{addresses: [10.64.0.3]}]
    expected:
      nat:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j KUBE-SVC-67NZLRHBNDSAWJRO
          - *last
        KUBE-SVC-67NZLRHBNDSAWJRO:
          - -m comment --comment "shop/web:http -> 10.64.0.1:8080" -j KUBE-SEP-KZ2AHDPWGJUWU6GP
        KUBE-SEP-KZ2AHDPWGJUWU6GP:
          - -m comment --comment shop/web:http -s 10.64.0.1 -j KUBE-MARK-MASQ
          - -m comment --comment shop/web:http -m tcp -p tcp -j DNAT --to-destination 10.64.0.1:8080

  - name: masqueradeAll masquerades whatever its source, also where pods can be told
    config: {masqueradeAll: true, detectLocal: {mode: BridgeInterface, value: cbr0}}
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}]}
    endpointSlices:
      - metadata: {namespace: shop, name: web-1, labels: {kubernetes.io/service-name: web}}
        addressType: IPv4
        ports: [{name: http, port: 8080}]
        endpoints: [{addresses: [10.64.0.1]}]
    expected:
      nat:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j KUBE-SVC-67NZLRHBNDSAWJRO
          - *last
        KUBE-SVC-67NZLRHBNDSAWJRO:
          - -m comment --comment "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j KUBE-MARK-MASQ
          - -m comment --comment "shop/web:http -> 10.64.0.1:8080" -j KUBE-SEP-KZ2AHDPWGJUWU6GP
        KUBE-SEP-KZ2AHDPWGJUWU6GP:
          - -m comment --comment shop/web:http -s 10.64.0.1 -j KUBE-MARK-MASQ
          - -m comment --comment shop/web:http -m tcp -p tcp -j DNAT --to-destination 10.64.0.1:8080

  - name: affinity asks for each endpoint before the random selection, for three hours by default
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}], sessionAffinity: ClientIP}
    endpointSlices:
      - metadata: {namespace: shop, name: web-1, labels: {kubernetes.io/service-name: web}}
        addressType: IPv4
        ports: [{name: http, port: 8080}]
        endpoints: [{addresses: [10.64.0.1]}, {addresses: [10.64.0.2]}]
    expected:
      nat:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j KUBE-SVC-67NZLRHBNDSAWJRO
          - *last
        KUBE-SVC-67NZLRHBNDSAWJRO:
          - -m comment --comment "shop/web:http -> 10.64.0.1:8080" -m recent --name KUBE-SEP-KZ2AHDPWGJUWU6GP --rcheck --seconds 10800 --reap -j KUBE-SEP-KZ2AHDPWGJUWU6GP
          - -m comment --comment "shop/web:http -> 10.64.0.2:8080" -m recent --name KUBE-SEP-KEUHPB6KNPQKOBWX --rcheck --seconds 10800 --reap -j KUBE-SEP-KEUHPB6KNPQKOBWX
          - -m comment --comment "shop/web:http -> 10.64.0.1:8080" -m statistic --mode random --probability 0.5000000000 -j KUBE-SEP-KZ2AHDPWGJUWU6GP
          - -m comment --comment "shop/web:http -> 10.64.0.2:8080" -j KUBE-SEP-KEUHPB6KNPQKOBWX
        KUBE-SEP-KZ2AHDPWGJUWU6GP:
          - -m comment --comment shop/web:http -s 10.64.0.1 -j KUBE-MARK-MASQ
          - -m comment --comment shop/web:http -m recent --name KUBE-SEP-KZ2AHDPWGJUWU6GP --set -m tcp -p tcp -j DNAT --to-destination 10.64.0.1:8080
        KUBE-SEP-KEUHPB6KNPQKOBWX:
          - -m comment --comment shop/web:http -s 10.64.0.2 -j KUBE-MARK-MASQ
          - -m comment --comment shop/web:http -m recent --name KUBE-SEP-KEUHPB6KNPQKOBWX --set -m tcp -p tcp -j DNAT --to-destination 10.64.0.2:8080

  - name: affinity over UDP with a timeout of its own
    services:
      - metadata: {namespace: shop, name: stats}
        spec:
          type: ClusterIP
          clusterIP: 10.96.0.1
          ports: [{name: statsd, protocol: UDP, port: 8125}]
          sessionAffinity: ClientIP
          sessionAffinityConfig: {clientIP: {timeoutSeconds: 60}}
    endpointSlices:
      - metadata: {namespace: shop, name: stats-1, labels: {kubernetes.io/service-name: stats}}
        addressType: IPv4
        ports: [{name: statsd, protocol: UDP, port: 8125}]
        endpoints: [{addresses: [10.64.0.1]}]
    expected:
      nat:
        KUBE-SERVICES:
          - -m comment --comment "shop/stats:statsd cluster IP" -m udp -p udp -d 10.96.0.1 --dport 8125 -j KUBE-SVC-7JAVI6YTDWOSBL6A
          - *last
        KUBE-SVC-7JAVI6YTDWOSBL6A:
          - -m comment --comment "shop/stats:statsd -> 10.64.0.1:8125" -m recent --name KUBE-SEP-72K2UJWWB4OS3L7E --rcheck --seconds 60 --reap -j KUBE-SEP-72K2UJWWB4OS3L7E
          - -m comment --comment "shop/stats:statsd -> 10.64.0.1:8125" -j KUBE-SEP-72K2UJWWB4OS3L7E
        KUBE-SEP-72K2UJWWB4OS3L7E:
          - -m comment --comment shop/stats:statsd -s 10.64.0.1 -j KUBE-MARK-MASQ
          - -m comment --comment shop/stats:statsd -m recent --name KUBE-SEP-72K2UJWWB4OS3L7E --set -m udp -p udp -j DNAT --to-destination 10.64.0.1:8125

  - name: only serving endpoints that terminate are left, so they are used
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}]}
    endpointSlices:
      - metadata: {namespace: shop, name: web-1, labels: {kubernetes.io/service-name: web}}
        addressType: IPv4
        ports: [{name: http, port: 8080}]
        endpoints:
          - {addresses: [10.64.0.1], conditions: {ready: false, serving: true, terminating: true}}
          - {addresses: [10.64.0.2], conditions: {ready: false, serving: false, terminating: true}}
          - {addresses: [10.64.0.3], conditions: {ready: false, serving: false}}
    expected:
      nat:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j KUBE-SVC-67NZLRHBNDSAWJRO
          - *last
        KUBE-SVC-67NZLRHBNDSAWJRO:
          - -m comment --comment "shop/web:http -> 10.64.0.1:8080" -j KUBE-SEP-KZ2AHDPWGJUWU6GP
        KUBE-SEP-KZ2AHDPWGJUWU6GP:
          - -m comment --comment shop/web:http -s 10.64.0.1 -j KUBE-MARK-MASQ
          - -m comment --comment shop/web:http -m tcp -p tcp -j DNAT --to-destination 10.64.0.1:8080

  - name: terminating endpoints are not used beside a ready one
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}]}
    endpointSlices:
      - metadata: {namespace: shop, name: web-1, labels: {kubernetes.io/service-name: web}}
        addressType: IPv4
        ports: [{name: http, port: 8080}]
        endpoints:
          - {addresses: [10.64.0.1], conditions: {ready: false, serving: true, terminating: true}}
          - {addresses: [10.64.0.2]}
    expected:
      nat:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j KUBE-SVC-67NZLRHBNDSAWJRO
          - *last
        KUBE-SVC-67NZLRHBNDSAWJRO:
          - -m comment --comment "shop/web:http -> 10.64.0.2:8080" -j KUBE-SEP-KEUHPB6KNPQKOBWX
        KUBE-SEP-KEUHPB6KNPQKOBWX:
          - -m comment --comment shop/web:http -s 10.64.0.2 -j KUBE-MARK-MASQ
          - -m comment --comment shop/web:http -m tcp -p tcp -j DNAT --to-destination 10.64.0.2:8080

  - name: endpoints that neither are ready nor serve are none
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}]}
    endpointSlices:
      - metadata: {namespace: shop, name: web-1, labels: {kubernetes.io/service-name: web}}
        addressType: IPv4
        ports: [{name: http, port: 8080}]
        endpoints:
          - {addresses: [10.64.0.1], conditions: {ready: false, serving: false, terminating: true}}
          - {addresses: [10.64.0.2], conditions: {ready: false, serving: true}}
    expected:
      filter:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http has no endpoints" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j REJECT
