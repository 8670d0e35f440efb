# The data source of the Grafana in compose.yaml.
apiVersion: 1
datasources:
  - name: pflex
    type: prometheus
    access: proxy
    url: http://store:8428
    isDefault: true
