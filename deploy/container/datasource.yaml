# The data source of the Grafana in compose.yaml, and of `pflex up --grafana`.
apiVersion: 1
datasources:
  - name: pflex
    type: prometheus
    access: proxy
    url: http://store:8428
    isDefault: true
    jsonData:
      # The export interval. Grafana's shortest step is otherwise 15 s.
      timeInterval: 2s
