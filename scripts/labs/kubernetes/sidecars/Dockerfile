# build.sh assembles the context.
ARG BASE
FROM $BASE
RUN apt-get update && apt-get install --yes --no-install-recommends python3-grpcio python3-protobuf protobuf-compiler \
      libprotobuf-dev && apt-get clean && rm -rf /var/lib/apt/lists/*
WORKDIR /sidecar
COPY . .
RUN protoc --python_out=. ./*.proto && chmod -R a+rX .
ENTRYPOINT ["python3", "/sidecar/main.py"]
