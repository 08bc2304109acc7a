package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"strconv"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/encoding/gzip" // also registers gzip for the server

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	pb "github.com/understudy-rpc/understudy/test/compat/conformance/generated/connectrpc/conformance/v1"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

const group = "conformance"

// serveGroup runs a group with an embedded etcd, and reports etcd's address as the server address.
func serveGroup(ctx context.Context) error {
	var spec pb.ServerCompatRequest
	if err := read(&spec); err != nil {
		return err
	}
	creds, err := serverCredentials(&spec)
	if err != nil {
		return err
	}
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { _ = etcd.Stop() }()
	ended := make(chan error, 3)
	for i := range 3 {
		r, err := replica.New(ctx, "etcd://"+etcd.Addr+"/"+group, replica.State(stateless{}),
			replica.WithOrdered(testservice.Streams(&pb.ConformanceService_ServiceDesc)...),
			replica.WithName(fmt.Sprint("replica", i)), replica.WithInsecurePeers(),
			replica.WithIncomingMetadata("x-conformance-test"))
		if err != nil {
			return err
		}
		s := grpc.NewServer(append(interceptor.ServerOptions(r), grpc.Creds(creds))...)
		pb.RegisterConformanceServiceServer(r.Registrar(s), service{})
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			return err
		}
		go func() { ended <- r.Serve(ctx, s, lis) }()
		if err := r.Ready(ctx); err != nil {
			return err
		}
	}
	host, port, err := net.SplitHostPort(etcd.Addr)
	if err != nil {
		return err
	}
	n, err := strconv.ParseUint(port, 10, 16)
	if err != nil {
		return err
	}
	err = write(&pb.ServerCompatResponse{Host: host, Port: uint32(n), PemCert: spec.GetServerCreds().GetCert()})
	if err != nil {
		return err
	}
	return <-ended
}

func serverCredentials(spec *pb.ServerCompatRequest) (credentials.TransportCredentials, error) {
	if !spec.GetUseTls() {
		return insecure.NewCredentials(), nil
	}
	own, err := tls.X509KeyPair(spec.GetServerCreds().GetCert(), spec.GetServerCreds().GetKey())
	if err != nil {
		return nil, err
	}
	c := &tls.Config{Certificates: []tls.Certificate{own}, MinVersion: tls.VersionTLS12}
	if cert := spec.GetClientTlsCert(); len(cert) > 0 {
		c.ClientAuth = tls.RequireAndVerifyClientCert
		c.ClientCAs = x509.NewCertPool()
		if !c.ClientCAs.AppendCertsFromPEM(cert) {
			return nil, errors.New("cannot parse the client certificate")
		}
	}
	return credentials.NewTLS(c), nil
}

// stateless is a Snapshotter for a service without state.
type stateless struct{}

func (stateless) Snapshot() (func(io.Writer) error, error) {
	return func(io.Writer) error { return nil }, nil
}
func (stateless) Restore(io.Reader) error { return nil }
