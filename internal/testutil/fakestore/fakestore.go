// Package fakestore adapts a fake election.Election to the options that take an election.Store.
package fakestore

import (
	"context"

	"github.com/understudy-rpc/understudy/election"
)

// Of returns a Store that lists no groups and opens e under every name.
func Of(e election.Election) election.Store { return store{e} }

type store struct{ e election.Election }

func (s store) Open(string, election.Config) election.Election { return s.e }

func (store) ListGroups(context.Context) ([]string, error) { return nil, nil }
