package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/spf13/cobra"
)

func newGroups(flags *globalFlags) *cobra.Command {
	p := &printer{}
	cmd := &cobra.Command{
		Use:   "groups",
		Short: "List the groups and their health",
		Args:  usage(cobra.NoArgs),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := p.check(); err != nil {
				return err
			}
			c, err := flags.connect()
			if err != nil {
				return err
			}
			defer c.close()
			names, err := c.listGroups(cmd.Context())
			if err != nil {
				return err
			}
			return p.write(cmd.OutOrStdout(), collectGroups(names, func(name string) (*groupStatus, error) {
				return c.queryGroup(cmd.Context(), name, statusQuery{})
			}), "  ")
		},
	}
	p.register(cmd)
	return cmd
}

func (c cluster) listGroups(ctx context.Context) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	return c.groups.ListGroups(ctx)
}

func (c cluster) queryGroup(ctx context.Context, name string, q statusQuery) (*groupStatus, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	return q.run(ctx, c.group(name))
}

// groupList is the output of the groups command.
type groupList []*groupStatus

// collectGroups calls collect for several groups at a time. A failed group has unknown health.
func collectGroups(names []string, collect func(name string) (*groupStatus, error)) groupList {
	const concurrency = 16
	list := make(groupList, len(names))
	slots := make(chan struct{}, concurrency)
	var wg sync.WaitGroup
	for i, name := range names {
		slots <- struct{}{}
		wg.Go(func() {
			defer func() { <-slots }()
			var err error
			if list[i], err = collect(name); err != nil {
				list[i] = unknownGroup(name, err)
			}
		})
	}
	wg.Wait()
	return list
}

// unknownGroup returns the status of a group that could not be queried because of err.
func unknownGroup(name string, err error) *groupStatus {
	return &groupStatus{Group: name, Health: unknown, Problems: []string{err.Error()}}
}

func (l groupList) table(w *strings.Builder) {
	rows := [][]string{{"GROUP", "HEALTH", "IN-SYNC", "PRIMARY", "LEVEL", "ID"}}
	for _, s := range l {
		primary := "-"
		if s.HasPrimary {
			primary = s.Primary
		}
		inSync := fmt.Sprintf("%d/%d", s.Available, s.Expected)
		rows = append(rows, []string{s.Group, string(s.Health), inSync, primary, s.Level, s.ID})
	}
	if slices.ContainsFunc(l, func(s *groupStatus) bool { return s.versions() != "-" }) {
		rows[0] = append(rows[0], "VERSIONS")
		for i, s := range l {
			rows[i+1] = append(rows[i+1], s.versions())
		}
	}
	if slices.ContainsFunc(l, func(s *groupStatus) bool { return s.Shard != nil }) {
		rows[0] = append(rows[0], "SLOTS")
		for i, s := range l {
			slots := "-"
			if s.Shard != nil {
				slots = strconv.Itoa(s.Shard.Owned)
			}
			rows[i+1] = append(rows[i+1], slots)
		}
	}
	align(w, rows)
	for _, s := range l {
		if s.Health == unknown && len(s.Problems) > 0 { // its row has no figures that explain this
			fmt.Fprintf(w, "%s: %s\n", s.Group, oneLine(s.Problems[0]))
		}
	}
}

// versions lists the distinct service versions of the registered replicas, with "-" for none.
func (s *groupStatus) versions() string {
	var all []string
	for _, r := range s.Replicas {
		if r.Registered {
			all = append(all, cmp.Or(r.Version, "-"))
		}
	}
	slices.Sort(all)
	return cmp.Or(strings.Join(slices.Compact(all), ","), "-")
}
