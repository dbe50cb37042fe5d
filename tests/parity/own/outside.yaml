# Node ports, external addresses, load balancers and their source ranges.
last: &last '-m comment --comment "kubernetes service nodeports; NOTE: this must be the last rule in this chain" -m addrtype --dst-type LOCAL ! -d 127.0.0.0/8 -j KUBE-NODEPORTS'
last-anywhere: &last-anywhere '-m comment --comment "kubernetes service nodeports; NOTE: this must be the last rule in this chain" -m addrtype --dst-type LOCAL -j KUBE-NODEPORTS'
last-one: &last-one '-m comment --comment "kubernetes service nodeports; NOTE: this must be the last rule in this chain" -d 192.168.0.2 -j KUBE-NODEPORTS'
last-loopback: &last-loopback '-m comment --comment "kubernetes service nodeports; NOTE: this must be the last rule in this chain" -d 127.0.0.1 -j KUBE-NODEPORTS'
guard: &guard
  - -m comment --comment "block incoming localnet connections" -d 127.0.0.0/8 ! -s 127.0.0.0/8 -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP
cluster-ip: &cluster-ip -m comment --comment "shop/web:http cluster IP" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j KUBE-SVC-67NZLRHBNDSAWJRO
svc: &svc
  - -m comment --comment "shop/web:http -> 10.64.0.1:8080" -j KUBE-SEP-KZ2AHDPWGJUWU6GP
ext: &ext
  - -m comment --comment "masquerade traffic for shop/web:http external destinations" -j KUBE-MARK-MASQ
  - -j KUBE-SVC-67NZLRHBNDSAWJRO
sep: &sep
  - -m comment --comment shop/web:http -s 10.64.0.1 -j KUBE-MARK-MASQ
  - -m comment --comment shop/web:http -m tcp -p tcp -j DNAT --to-destination 10.64.0.1:8080
node-port: &node-port -m comment --comment shop/web:http -m tcp -p tcp --dport 30080 -j KUBE-EXT-67NZLRHBNDSAWJRO
balanced: &balanced -m comment --comment "shop/web:http loadbalancer IP" -m tcp -p tcp -d 203.0.113.1 --dport 80 -j KUBE-EXT-67NZLRHBNDSAWJRO
slice: &slice
  metadata: {namespace: shop, name: web-1, labels: {kubernetes.io/service-name: web}}
  addressType: IPv4
  ports: [{name: http, port: 8080}]
  endpoints: [{addresses: [10.64.0.1], nodeName: node-b}]
with-node-port: &with-node-port
  metadata: {namespace: shop, name: web}
  spec: {type: NodePort, clusterIP: 10.96.0.1, ports: [{name: http, port: 80, nodePort: 30080}]}
cases:
  - name: a node port
    services: [*with-node-port]
    endpointSlices: [*slice]
    expected:
      nat:
        KUBE-SERVICES: [*cluster-ip, *last]
        KUBE-NODEPORTS: [*node-port]
        KUBE-SVC-67NZLRHBNDSAWJRO: *svc
        KUBE-EXT-67NZLRHBNDSAWJRO: *ext
        KUBE-SEP-KZ2AHDPWGJUWU6GP: *sep

  - name: a node port without endpoints
    services: [*with-node-port]
    endpointSlices: []
    expected:
      filter:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http has no endpoints" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j REJECT
        KUBE-EXTERNAL-SERVICES:
          - -m comment --comment "shop/web:http has no endpoints" -m addrtype --dst-type LOCAL -m tcp -p tcp --dport 30080 -j REJECT

  - name: node ports on localhost, counted, take a guard
    config: {localhostNodePorts: true, nfacct: true}
    services: [*with-node-port]
    endpointSlices: [*slice]
    expected:
      filter:
        KUBE-FIREWALL: *guard
        KUBE-FORWARD:
          - -m conntrack --ctstate INVALID -m nfacct --nfacct-name ct_state_invalid_dropped_pkts -j DROP
          - -m comment --comment "kubernetes forwarding rules" -m mark --mark 0x004000/0x004000 -j ACCEPT
          - -m comment --comment "kubernetes forwarding conntrack rule" -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
      nat:
        KUBE-SERVICES: [*cluster-ip, *last-anywhere]
        KUBE-NODEPORTS:
          - -m comment --comment shop/web:http -m tcp -p tcp -d 127.0.0.0/8 --dport 30080 -m nfacct --nfacct-name localhost_nps_accepted_pkts -j KUBE-EXT-67NZLRHBNDSAWJRO
          - *node-port
        KUBE-SVC-67NZLRHBNDSAWJRO: *svc
        KUBE-EXT-67NZLRHBNDSAWJRO: *ext
        KUBE-SEP-KZ2AHDPWGJUWU6GP: *sep

  - name: node ports on localhost, not counted
    config: {localhostNodePorts: true}
    services: [*with-node-port]
    endpointSlices: [*slice]
    expected:
      filter:
        KUBE-FIREWALL: *guard
      nat:
        KUBE-SERVICES: [*cluster-ip, *last-anywhere]
        KUBE-NODEPORTS: [*node-port]
        KUBE-SVC-67NZLRHBNDSAWJRO: *svc
        KUBE-EXT-67NZLRHBNDSAWJRO: *ext
        KUBE-SEP-KZ2AHDPWGJUWU6GP: *sep

  - name: node ports on one address need no localhost, whatever the option says
    config: {localhostNodePorts: true, nodePortAddresses: [192.168.0.0/24]}
    services: [*with-node-port]
    endpointSlices: [*slice]
    expected:
      nat:
        KUBE-SERVICES: [*cluster-ip, *last-one]
        KUBE-NODEPORTS: [*node-port]
        KUBE-SVC-67NZLRHBNDSAWJRO: *svc
        KUBE-EXT-67NZLRHBNDSAWJRO: *ext
        KUBE-SEP-KZ2AHDPWGJUWU6GP: *sep

  - name: node ports on one address and on loopback
    config: {localhostNodePorts: true, nodePortAddresses: [192.168.0.0/24, 127.0.0.0/8]}
    services: [*with-node-port]
    endpointSlices: [*slice]
    expected:
      filter:
        KUBE-FIREWALL: *guard
      nat:
        KUBE-SERVICES: [*cluster-ip, *last-loopback, *last-one]
        KUBE-NODEPORTS: [*node-port]
        KUBE-SVC-67NZLRHBNDSAWJRO: *svc
        KUBE-EXT-67NZLRHBNDSAWJRO: *ext
        KUBE-SEP-KZ2AHDPWGJUWU6GP: *sep

  - name: node ports on loopback stay closed while the option is off
    config: {nodePortAddresses: [192.168.0.0/24, 127.0.0.0/8]}
    services: [*with-node-port]
    endpointSlices: [*slice]
    expected:
      nat:
        KUBE-SERVICES: [*cluster-ip, *last-one]
        KUBE-NODEPORTS: [*node-port]
        KUBE-SVC-67NZLRHBNDSAWJRO: *svc
        KUBE-EXT-67NZLRHBNDSAWJRO: *ext
        KUBE-SEP-KZ2AHDPWGJUWU6GP: *sep

  - name: no address of the node is in the ranges, so nothing leads to node ports
    config: {nodePortAddresses: [203.0.113.0/24]}
    services: [*with-node-port]
    endpointSlices: [*slice]
    expected:
      nat:
        KUBE-SERVICES: [*cluster-ip]
        KUBE-NODEPORTS: [*node-port]
        KUBE-SVC-67NZLRHBNDSAWJRO: *svc
        KUBE-EXT-67NZLRHBNDSAWJRO: *ext
        KUBE-SEP-KZ2AHDPWGJUWU6GP: *sep

  - name: a UDP node port
    services:
      - metadata: {namespace: shop, name: dns}
        spec: {type: NodePort, clusterIP: 10.96.0.2, ports: [{name: dns, protocol: UDP, port: 53, nodePort: 30053}]}
    endpointSlices:
      - metadata: {namespace: shop, name: dns-1, labels: {kubernetes.io/service-name: dns}}
        addressType: IPv4
        ports: [{name: dns, protocol: UDP, port: 5353}]
        endpoints: [{addresses: [10.64.0.1]}]
    expected:
      nat:
        KUBE-SERVICES:
          - -m comment --comment "shop/dns:dns cluster IP" -m udp -p udp -d 10.96.0.2 --dport 53 -j KUBE-SVC-4XI5CTFPAP7AFMBM
          - *last
        KUBE-NODEPORTS:
          - -m comment --comment shop/dns:dns -m udp -p udp --dport 30053 -j KUBE-EXT-4XI5CTFPAP7AFMBM
        KUBE-SVC-4XI5CTFPAP7AFMBM:
          - -m comment --comment "shop/dns:dns -> 10.64.0.1:5353" -j KUBE-SEP-KSDKIZN6LQCMB56Z
        KUBE-EXT-4XI5CTFPAP7AFMBM:
          - -m comment --comment "masquerade traffic for shop/dns:dns external destinations" -j KUBE-MARK-MASQ
          - -j KUBE-SVC-4XI5CTFPAP7AFMBM
        KUBE-SEP-KSDKIZN6LQCMB56Z:
          - -m comment --comment shop/dns:dns -s 10.64.0.1 -j KUBE-MARK-MASQ
          - -m comment --comment shop/dns:dns -m udp -p udp -j DNAT --to-destination 10.64.0.1:5353

  - name: external addresses as people write them
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}], externalIPs: ["", 198.51.100.010, "2001:db8::9", 198.51.100.7]}
    endpointSlices: [*slice]
    expected:
      nat:
        KUBE-SERVICES:
          - *cluster-ip
          - -m comment --comment "shop/web:http external IP" -m tcp -p tcp -d 198.51.100.10 --dport 80 -j KUBE-EXT-67NZLRHBNDSAWJRO
          - -m comment --comment "shop/web:http external IP" -m tcp -p tcp -d 198.51.100.7 --dport 80 -j KUBE-EXT-67NZLRHBNDSAWJRO
          - *last
        KUBE-SVC-67NZLRHBNDSAWJRO: *svc
        KUBE-EXT-67NZLRHBNDSAWJRO: *ext
        KUBE-SEP-KZ2AHDPWGJUWU6GP: *sep

  - name: an external address without endpoints
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: ClusterIP, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}], externalIPs: [198.51.100.7]}
    endpointSlices: []
    expected:
      filter:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http has no endpoints" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j REJECT
        KUBE-EXTERNAL-SERVICES:
          - -m comment --comment "shop/web:http has no endpoints" -m tcp -p tcp -d 198.51.100.7 --dport 80 -j REJECT

  - name: a load balancer without node ports; host names and mode Proxy are no destinations
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: LoadBalancer, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}], allocateLoadBalancerNodePorts: false}
        status:
          loadBalancer:
            ingress: [{hostname: lb.example.com}, {ip: 203.0.113.1}, {ip: 203.0.113.2, ipMode: Proxy}, {ip: "2001:db8::7"}]
    endpointSlices: [*slice]
    expected:
      nat:
        KUBE-SERVICES: [*cluster-ip, *balanced, *last]
        KUBE-SVC-67NZLRHBNDSAWJRO: *svc
        KUBE-EXT-67NZLRHBNDSAWJRO: *ext
        KUBE-SEP-KZ2AHDPWGJUWU6GP: *sep

  - name: source ranges, the node outside of them
    services:
      - metadata: {namespace: shop, name: web}
        spec:
          type: LoadBalancer
          clusterIP: 10.96.0.1
          ports: [{name: http, port: 80, nodePort: 30080}]
          loadBalancerSourceRanges: [" 198.51.100.0/24 ", 192.0.2.7/25, "2001:db8:1::/48"]
        status: {loadBalancer: {ingress: [{ip: 203.0.113.1, ipMode: VIP}]}}
    endpointSlices: [*slice]
    expected:
      filter:
        KUBE-PROXY-FIREWALL:
          - -m comment --comment "shop/web:http traffic not accepted by KUBE-FW-67NZLRHBNDSAWJRO" -m tcp -p tcp -d 203.0.113.1 --dport 80 -j DROP
      nat:
        KUBE-SERVICES:
          - *cluster-ip
          - -m comment --comment "shop/web:http loadbalancer IP" -m tcp -p tcp -d 203.0.113.1 --dport 80 -j KUBE-FW-67NZLRHBNDSAWJRO
          - *last
        KUBE-NODEPORTS: [*node-port]
        KUBE-SVC-67NZLRHBNDSAWJRO: *svc
        KUBE-EXT-67NZLRHBNDSAWJRO: *ext
        KUBE-FW-67NZLRHBNDSAWJRO:
          - -m comment --comment "shop/web:http loadbalancer IP" -s 198.51.100.0/24 -j KUBE-EXT-67NZLRHBNDSAWJRO
          - -m comment --comment "shop/web:http loadbalancer IP" -s 192.0.2.0/25 -j KUBE-EXT-67NZLRHBNDSAWJRO
          - -m comment --comment "other traffic to shop/web:http will be dropped by KUBE-PROXY-FIREWALL"
        KUBE-SEP-KZ2AHDPWGJUWU6GP: *sep

  - name: source ranges with the node inside, and two addresses
    services:
      - metadata: {namespace: shop, name: web}
        spec:
          type: LoadBalancer
          clusterIP: 10.96.0.1
          ports: [{name: http, port: 80}]
          loadBalancerSourceRanges: [192.168.0.0/16]
        status: {loadBalancer: {ingress: [{ip: 203.0.113.1}, {ip: 203.0.113.2}]}}
    endpointSlices: [*slice]
    expected:
      filter:
        KUBE-PROXY-FIREWALL:
          - -m comment --comment "shop/web:http traffic not accepted by KUBE-FW-67NZLRHBNDSAWJRO" -m tcp -p tcp -d 203.0.113.1 --dport 80 -j DROP
          - -m comment --comment "shop/web:http traffic not accepted by KUBE-FW-67NZLRHBNDSAWJRO" -m tcp -p tcp -d 203.0.113.2 --dport 80 -j DROP
      nat:
        KUBE-SERVICES:
          - *cluster-ip
          - -m comment --comment "shop/web:http loadbalancer IP" -m tcp -p tcp -d 203.0.113.1 --dport 80 -j KUBE-FW-67NZLRHBNDSAWJRO
          - -m comment --comment "shop/web:http loadbalancer IP" -m tcp -p tcp -d 203.0.113.2 --dport 80 -j KUBE-FW-67NZLRHBNDSAWJRO
          - *last
        KUBE-SVC-67NZLRHBNDSAWJRO: *svc
        KUBE-EXT-67NZLRHBNDSAWJRO: *ext
        KUBE-FW-67NZLRHBNDSAWJRO:
          - -m comment --comment "shop/web:http loadbalancer IP" -s 192.168.0.0/16 -j KUBE-EXT-67NZLRHBNDSAWJRO
          - -m comment --comment "shop/web:http loadbalancer IP" -s 203.0.113.1 -j KUBE-EXT-67NZLRHBNDSAWJRO
          - -m comment --comment "shop/web:http loadbalancer IP" -s 203.0.113.2 -j KUBE-EXT-67NZLRHBNDSAWJRO
          - -m comment --comment "other traffic to shop/web:http will be dropped by KUBE-PROXY-FIREWALL"
        KUBE-SEP-KZ2AHDPWGJUWU6GP: *sep

  - name: a source range of length zero allows all clients
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: LoadBalancer, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}], loadBalancerSourceRanges: [198.51.100.0/24, 0.0.0.0/0]}
        status: {loadBalancer: {ingress: [{ip: 203.0.113.1}]}}
    endpointSlices: [*slice]
    expected:
      nat:
        KUBE-SERVICES: [*cluster-ip, *balanced, *last]
        KUBE-SVC-67NZLRHBNDSAWJRO: *svc
        KUBE-EXT-67NZLRHBNDSAWJRO: *ext
        KUBE-SEP-KZ2AHDPWGJUWU6GP: *sep

  - name: source ranges without endpoints are a plain refusal
    services:
      - metadata: {namespace: shop, name: web}
        spec: {type: LoadBalancer, clusterIP: 10.96.0.1, ports: [{name: http, port: 80}], loadBalancerSourceRanges: [198.51.100.0/24]}
        status: {loadBalancer: {ingress: [{ip: 203.0.113.1}]}}
    endpointSlices: []
    expected:
      filter:
        KUBE-SERVICES:
          - -m comment --comment "shop/web:http has no endpoints" -m tcp -p tcp -d 10.96.0.1 --dport 80 -j REJECT
        KUBE-EXTERNAL-SERVICES:
          - -m comment --comment "shop/web:http has no endpoints" -m tcp -p tcp -d 203.0.113.1 --dport 80 -j REJECT

  - name: source ranges with external Local and endpoints only elsewhere
    services:
      - metadata: {namespace: shop, name: web}
        spec:
          type: LoadBalancer
          clusterIP: 10.96.0.1
          ports: [{name: http, port: 80}]
          loadBalancerSourceRanges: [198.51.100.0/24]
          externalTrafficPolicy: Local
        status: {loadBalancer: {ingress: [{ip: 203.0.113.1}]}}
    endpointSlices: [*slice]
    expected:
      filter:
        KUBE-EXTERNAL-SERVICES:
          - -m comment --comment "shop/web:http has no local endpoints" -m tcp -p tcp -d 203.0.113.1 --dport 80 -j DROP
        KUBE-PROXY-FIREWALL:
          - -m comment --comment "shop/web:http traffic not accepted by KUBE-FW-67NZLRHBNDSAWJRO" -m tcp -p tcp -d 203.0.113.1 --dport 80 -j DROP
      nat:
        KUBE-SERVICES:
          - *cluster-ip
          - -m comment --comment "shop/web:http loadbalancer IP" -m tcp -p tcp -d 203.0.113.1 --dport 80 -j KUBE-FW-67NZLRHBNDSAWJRO
          - *last
        KUBE-SVC-67NZLRHBNDSAWJRO: *svc
        KUBE-EXT-67NZLRHBNDSAWJRO:
          - -m comment --comment "masquerade LOCAL traffic for shop/web:http external destinations" -m addrtype --src-type LOCAL -j KUBE-MARK-MASQ
          - -m comment --comment "route LOCAL traffic for shop/web:http external destinations" -m addrtype --src-type LOCAL -j KUBE-SVC-67NZLRHBNDSAWJRO
        KUBE-FW-67NZLRHBNDSAWJRO:
          - -m comment --comment "shop/web:http loadbalancer IP" -s 198.51.100.0/24 -j KUBE-EXT-67NZLRHBNDSAWJRO
          - -m comment --comment "other traffic to shop/web:http will be dropped by KUBE-PROXY-FIREWALL"
        KUBE-SEP-KZ2AHDPWGJUWU6GP: *sep
