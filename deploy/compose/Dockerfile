# A broker, built from source. The context is the repository.
FROM golang:1.27.5-alpine AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
ARG COMMIT= VERSION=
RUN CGO_ENABLED=0 go build -buildvcs=false -trimpath -o /malachi \
    -ldflags "-X main.version=$VERSION -X github.com/malachilog/malachi/internal/version.commit=$COMMIT" ./cmd/malachi

FROM alpine:3.22 AS base
RUN adduser -D -u 10001 malachi && install -d -o malachi -g malachi /data

# Only the profile "tables" builds these two stages.
FROM build AS build-iceberg
RUN CGO_ENABLED=0 go build -C cmd/malachi/iceberg -buildvcs=false -trimpath -o /malachi-iceberg .

FROM base AS iceberg
COPY --from=build-iceberg /malachi-iceberg /usr/local/bin/malachi-iceberg
USER malachi
ENTRYPOINT ["malachi-iceberg"]

FROM base
COPY --from=build /malachi /usr/local/bin/malachi
USER malachi
VOLUME /data
EXPOSE 4040 4041
ENTRYPOINT ["malachi"]
CMD ["server"]
