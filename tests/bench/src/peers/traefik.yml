# Traefik reads this file twice: as its static configuration, and through the file provider for `http` and `tls`.
global: { checkNewVersion: false, sendAnonymousUsage: false }
entryPoints:
  https: { address: "127.0.0.1:@PORT@" }
accessLog: { filePath: access.log, bufferingSize: 256 }
serversTransport: { maxIdleConnsPerHost: 64 }
providers:
  file: { filename: traefik.yml, watch: false }

http:
  routers:
    web: { rule: "PathPrefix(`/`)", service: web, tls: {} }
  services:
    web:
      loadBalancer:
        servers: [{ url: "http://@BACKEND@" }]
tls:
  stores:
    default:
      defaultCertificate: { certFile: "@PEM@", keyFile: "@PEM@" }
