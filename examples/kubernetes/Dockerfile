# From the repository's root: docker build -f examples/kubernetes/Dockerfile -t registry.example.com/greeter:1 .
FROM golang:1.26 AS build
WORKDIR /src
COPY . .
ENV CGO_ENABLED=0
RUN go -C examples build -trimpath -o /greeter ./kubernetes
RUN go -C cmd/understudyctl build -trimpath -tags noetcd -o /understudyctl .

FROM gcr.io/distroless/static-debian12:nonroot
COPY --from=build /greeter /understudyctl /
ENTRYPOINT ["/greeter"]
