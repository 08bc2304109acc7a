# tools/release.sh runs goreleaser in snapshot mode, so that it builds before any tag exists and
# publishes nothing. It passes the version in VERSION.
version: 2
project_name: understudy

snapshot:
  version_template: '{{ trimprefix .Env.VERSION "v" }}'

before:
  hooks:
    - helm package charts/understudy --destination chart

builds:
  - id: understudyctl
    dir: cmd/understudyctl
    binary: understudyctl
    targets: &targets [linux_amd64, linux_arm64, darwin_amd64, darwin_arm64]
    env: &env [CGO_ENABLED=0, GOWORK=off]
    flags: &flags [-trimpath, -buildvcs=false]
    # The modules are not published yet, so the build uses their replace directives, and its build
    # information has no version. understudyctl init needs one for the go.mod that it writes.
    ldflags: ['-s -w -X main.version={{ .Env.VERSION }}']
  - id: understudyvet
    dir: cmd/understudyvet
    binary: understudyvet
    targets: *targets
    env: *env
    flags: *flags
    ldflags: [-s -w]

archives:
  - formats: [tar.gz]
    name_template: '{{ .ProjectName }}_{{ .Version }}_{{ .Os }}_{{ .Arch }}'
    files: [LICENSE]

checksum:
  name_template: checksums.txt
  extra_files:
    - glob: chart/*.tgz

release:
  disable: true
