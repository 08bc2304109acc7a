package measure

import (
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
)

// Plan lists the systems and loads that a run compares with plain gRPC.
type Plan struct {
	fleet.Config
	Systems    []string      `json:"systems"`
	Callers    []int         `json:"callers"`
	Rounds     int           `json:"rounds"`
	Bound      time.Duration `json:"bound"` // time budget for all rounds; 0: unlimited
	Window     time.Duration `json:"window"`
	WarmUp     time.Duration `json:"warm_up"` // unmeasured load before each window
	Profile    string        `json:"-"`       // output directory; empty disables profiling
	ProfileFor time.Duration `json:"-"`
}

// DelayText describes the network delay for a report heading, or returns "" if there is none.
func (cfg Plan) DelayText() string {
	if cfg.Delay == 0 {
		return ""
	}
	return fmt.Sprintf("%v one-way delay; ", cfg.Delay)
}

// Limit returns a generous timeout for the whole run.
func (cfg Plan) Limit() time.Duration {
	windows := len(cfg.Systems) * len(cfg.Callers) * (2 + MaxRetries) * cfg.Rounds
	all := time.Duration(windows) * (cfg.Window + cfg.WarmUp + 200*time.Millisecond)
	if cfg.Profile != "" {
		all += time.Duration(2*len(cfg.Systems)*len(cfg.Callers)) * (cfg.ProfileFor + time.Second)
	}
	return 2*all + 2*time.Minute
}
