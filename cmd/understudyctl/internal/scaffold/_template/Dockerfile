{{if .Checkout -}}
# The checkout of Understudy is outside the build context, so pass it as a second one:
#   {{.DockerBuild}}
FROM scratch AS understudy

{{else -}}
# {{.DockerBuild}}
{{end -}}
FROM golang:1.26 AS build
ENV CGO_ENABLED=0
{{- if .Checkout}}
COPY --from=understudy . /understudy
RUN go -C /understudy/cmd/understudyctl build -trimpath -buildvcs=false -tags noetcd -o /out/understudyctl .
WORKDIR /src
COPY . .
RUN go mod edit
{{- range .Libraries}} \
  -replace {{.Path}}=/understudy{{.Suffix}}
{{- end}}
{{- else}}
WORKDIR /src
COPY go.mod go.sum ./
RUN go mod download
RUN version=$(go list -m github.com/understudy-rpc/understudy | cut -d ' ' -f 2) && \
  GOBIN=/out go install -trimpath -tags noetcd github.com/understudy-rpc/understudy/cmd/understudyctl@$version
COPY . .
{{- end}}
RUN go build -trimpath -o /out/server .

# The Jobs of the Helm chart run /understudyctl.
FROM gcr.io/distroless/static-debian12:nonroot
COPY --from=build /out/server /out/understudyctl /
ENTRYPOINT ["/server"]
