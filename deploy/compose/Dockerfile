# A broker, built from source. The context is the repository.
FROM golang:1.27.3-alpine AS build
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
COPY . .
ARG COMMIT= VERSION=
RUN CGO_ENABLED=0 go build -buildvcs=false -trimpath -o /malachi \
    -ldflags "-X main.version=$VERSION -X github.com/malachilog/malachi/internal/version.commit=$COMMIT" ./cmd/malachi

FROM alpine:3.22
RUN adduser -D -u 10001 malachi && install -d -o malachi -g malachi /data
COPY --from=build /malachi /usr/local/bin/malachi
USER malachi
VOLUME /data
EXPOSE 4040 4041
ENTRYPOINT ["malachi"]
CMD ["server"]
