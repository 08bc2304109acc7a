package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"time"

	"github.com/spf13/cobra"

	"github.com/understudy-rpc/understudy/cmd/understudyctl/internal/statuspage"
)

// pageTimeout is the default of --timeout for the status page. A hung replica delays each update of
// its group by this time, and the page calls data out of date after 4 s.
const pageTimeout = 2 * time.Second

func newUI(flags *globalFlags) *cobra.Command {
	page := &pageFlags{}
	cmd := &cobra.Command{
		Use:   "ui [GROUP...]",
		Short: "Serve a live, read-only status page",
		Long: `ui serves a status page for the named groups, or for all groups in etcd, until interrupted. The page
has no login, and shows blocked keys and the keys and errors of failing tasks, so it listens on
loopback by default.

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
	isDev  bool // see cluster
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
	c.isDev = p.isDev
	poller := newPoller(c, names)
	status := func(query url.Values) any { return poller.poll(ctx, query.Get("group")) }
	browse := func(ctx context.Context, query url.Values) (any, error) {
		name := query.Get("group")
		if !p.browse {
			return nil, errors.New("the page does not show rows; start it with --browse and an operator certificate")
		}
		if err := poller.checkShown(name); err != nil {
			return nil, err
		}
		return c.group(name).browse(ctx, query)
	}
	server := &http.Server{
		Handler:           statuspage.Handler(status, browse, p.hosts),
		ReadHeaderTimeout: 10 * time.Second, WriteTimeout: time.Minute, IdleTimeout: time.Minute,
	}
	defer context.AfterFunc(ctx, func() { _ = server.Close() })()
	if err := server.Serve(lis); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return nil
}
