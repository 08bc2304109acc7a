package main

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/http"
	"net/url"
	"slices"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/cmd/understudyctl/internal/statuspage"
	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	pageTimeout = 2 * time.Second        // the default of --timeout: a hung replica delays every update
	pageMaxAge  = 500 * time.Millisecond // how long browsers share one result
)

func newUI(flags *globalFlags) *cobra.Command {
	page := &pageFlags{}
	cmd := &cobra.Command{
		Use:   "ui [GROUP...]",
		Short: "Serve a live, read-only status page",
		Long: `ui serves a status page for the named groups, or for all groups in etcd, until interrupted. The page
has no login and shows the names of blocked keys, so it listens on loopback by default.

With --browse and an operator certificate, everyone who can open the page can also read all rows.`,
		RunE: func(cmd *cobra.Command, args []string) error {
			lis, err := page.open(cmd)
			if err != nil {
				return err
			}
			defer lis.Close()
			return page.serve(cmd.Context(), cmd, flags, lis, args)
		},
	}
	page.register(cmd)
	return cmd
}

// pageFlags holds the settings of the status page.
type pageFlags struct {
	listen string
	hosts  []string
	browse bool
}

func (p *pageFlags) register(cmd *cobra.Command) {
	cmd.Flags().StringVar(&p.listen, "listen", "127.0.0.1:7380", "`host:port` of the status page")
	cmd.Flags().StringSliceVar(&p.hosts, "allow-host", nil, "DNS `names` of the status page, besides localhost")
	cmd.Flags().BoolVar(&p.browse, "browse", p.browse, "let the status page show the rows of tables")
}

// open opens the page's port, and prints its URL.
func (p *pageFlags) open(cmd *cobra.Command) (net.Listener, error) {
	lis, err := net.Listen("tcp", p.listen)
	if err != nil {
		return nil, fmt.Errorf("start the status page (see --listen): %w", err)
	}
	fmt.Fprintf(cmd.OutOrStdout(), "status page: http://%s\n", lis.Addr())
	return lis, nil
}

// serve serves the page until ctx is done. No names means all groups.
func (p *pageFlags) serve(
	ctx context.Context, cmd *cobra.Command, flags *globalFlags, lis net.Listener, names []string,
) error {
	if !cmd.Flags().Changed("timeout") {
		flags.timeout = pageTimeout
	}
	c, err := flags.connect()
	if err != nil {
		return err
	}
	defer c.close()
	poller := &poller{cluster: c, names: names}
	browse := func(ctx context.Context, query url.Values) (any, error) {
		name := query.Get("group")
		if !p.browse {
			return nil, errors.New("the page does not show rows; start it with --browse and an operator certificate")
		}

		isShown := len(names) == 0 || slices.Contains(names, name)
		if election.ValidName(name) != nil || !isShown {
			return nil, fmt.Errorf("the page does not show the group %q", name)
		}
		return c.group(name).browse(ctx, query)
	}
	server := &http.Server{
		Handler:           statuspage.Handler(func() any { return poller.poll(ctx) }, browse, p.hosts),
		ReadHeaderTimeout: 10 * time.Second, WriteTimeout: time.Minute, IdleTimeout: time.Minute,
	}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	if err := server.Serve(lis); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}

// browsePageSize is the number of rows that the status page shows at a time.
const browsePageSize = 25

// browse returns the group's tables or, if the query names one, a page of its rows. The first page
// for a key starts with the row of that key.
func (g *group) browse(ctx context.Context, query url.Values) (any, error) {
	s := &liveSource{group: g, alone: true}
	defer s.close()
	req := &pb.InspectRequest{Table: query.Get("table"), Key: parseKey(query.Get("key"))}
	if req.Table == "" {
		return listTables(ctx, s)
	}
	var page struct {
		Rows []row
		Next []byte // the value of after for the next page, or nil
	}
	after, err := base64.StdEncoding.DecodeString(query.Get("after"))
	if err != nil {
		return nil, err
	}
	add := func(r row) error {
		page.Rows = append(page.Rows, r)
		page.Next = r.key
		return nil
	}
	req.After = after
	if len(req.Key) > 0 && len(after) == 0 {
		own := &pb.InspectRequest{Table: req.Table, Key: req.Key, Exact: true}
		if _, err := scanRows(ctx, s, own, 1, add); err != nil {
			return nil, err
		}
	}
	more, err := scanRows(ctx, s, req, browsePageSize, add)
	if !more {
		page.Next = nil
	}
	return page, err
}

// overview is the data of the status page.
type overview struct {
	At     time.Time
	Error  string // why the groups could not be listed
	Groups groupList
}

// poller collects overviews on demand, so a page that nobody watches causes no load.
type poller struct {
	cluster *cluster
	names   []string

	mu        sync.Mutex
	last      overview
	addresses map[string][]string // the last known peer addresses by group, for use without etcd
}

func (p *poller) poll(ctx context.Context) overview {
	p.mu.Lock()
	defer p.mu.Unlock()
	if time.Since(p.last.At) < pageMaxAge {
		return p.last
	}
	var next overview
	names := p.names
	if len(names) == 0 {
		var err error
		if names, err = p.cluster.listGroups(ctx); err != nil {
			names = slices.Sorted(maps.Keys(p.addresses))
			next.Error = "Cannot read etcd: " + err.Error()
		}
	}
	next.Groups = collectGroups(names, func(name string) (*groupStatus, error) {
		if next.Error == "" {
			if s, err := p.cluster.queryGroup(ctx, name, statusQuery{}); err == nil || p.addresses[name] == nil {
				return s, err
			}
		}
		return p.cluster.queryGroup(ctx, name, statusQuery{addresses: p.addresses[name]})
	})
	p.saveAddresses(next.Groups)
	next.At = time.Now()
	p.last = next
	return next
}

func (p *poller) saveAddresses(groups groupList) {
	addresses := map[string][]string{}
	for _, s := range groups {
		for _, r := range s.Replicas {
			if r.PeerAddr != "" {
				addresses[s.Group] = append(addresses[s.Group], r.PeerAddr)
			}
		}
		if addresses[s.Group] == nil {
			addresses[s.Group] = p.addresses[s.Group]
		}
	}
	p.addresses = addresses
}
