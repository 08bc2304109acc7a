package member

import (
	"maps"

	"github.com/understudy-rpc/understudy/internal/method"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// methodsFor returns the options with which a backup must agree. For a joiner they include those of
// the other backups, which during an upgrade may have methods that the primary lacks.
func (pr *Primary) methodsFor(bs *BackupStream) []*pb.MethodOptions {
	all := method.Manifest{}
	for _, other := range pr.Backups.streams {
		if bs.isJoining() && other.peer.IsMember() {
			for _, o := range other.methods {
				all[o.GetMethod()] = o
			}
		}
	}
	maps.Copy(all, pr.m.Methods)
	return all.List()
}

// checkMethods updates rec.Conflict for a journal record with the given options and entries.
func (rec *Recovery) checkMethods(methods []*pb.MethodOptions, entries []orderstate.Ordered) {
	if len(methods) > 0 {
		rec.changed = rec.m.Methods.Compare(methods)
	}
	if rec.Conflict == nil && len(entries) > 0 && entries[len(entries)-1].OrderNum > rec.past.Executed {
		rec.Conflict = rec.changed
	}
}
