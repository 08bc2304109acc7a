//go:build mutants

package main

const (
	model      = "replica/internal/model"
	lifecycle  = "replica/internal/lifecycle"
	transition = "election/record/transition.go"
	storeguard = "internal/storeguard"
)

func init() { patches = append(patches, lifecyclePatches...) }

// inScope returns the test that searches one scope of the lifecycle model.
func inScope(name string) string { return "TestLifecycle/^" + name + "$" }

// lifecyclePatches has the mutants that the lifecycle model must find.
var lifecyclePatches = []patch{
	{"lifecycle: record: an election needs the epoch that the candidate saw", model, inScope("partition"), []edit{
		{transition, "c := s.next(self.Name)", `if MUTANT { seen = s.Epoch }`}}},
	{"lifecycle: record: an evicted replica cannot be elected", model, inScope("pair"), []edit{
		{transition, "return Change{}, ErrNotInSync\n\tcase !s.IsInSync(self):", `if MUTANT { c.add(r); break }`}}},
	{"lifecycle: record: an election can keep the former primary", model, inScope("floor"), []edit{
		{transition, "c.remove(s.Primary)\n\t}\n\tc.startEpoch(r, 0)", `c.remove(s.Primary)
		case MUTANT:`}}},
	{"lifecycle: record: a deposed primary cannot change the in-sync set", model, inScope("partition"), []edit{
		{transition, "if s.Epoch == 0 || s.Epoch != epoch {", `if MUTANT { return nil }`}}},

	{"lifecycle: lease: every member must echo", model, inScope("partition"), []edit{
		{lease + "/echo.go", "if all.members++;",
			`if MUTANT { all.members++; all.oldest = max(all.oldest, e.stamp); return }`}}},
	{"lifecycle: lease: a successor waits for a whole lease", model, inScope("pair"), []edit{
		{lease + "/lease.go", "return t.Lease() + t.LeaseMargin()", `if MUTANT { return t.Failure() }`}}},

	{"lifecycle: membership: a joiner being added must echo", model, inScope("pair"), []edit{
		{membership + "/peer.go", "all.Add(p.echo)", `if MUTANT && p.stage == Adding { continue }`}}},
	{"lifecycle: membership: a failed member is retained below the floor", model, inScope("floor"), []edit{
		{membership + "/floor.go", "\tevict = failures{}", `if MUTANT { return failed }`}}},
	{"lifecycle: membership: a joiner does not justify an eviction", model, inScope("floor"), []edit{
		{membership + "/floor.go", "// Only a backup with a recent message",
			`if MUTANT && p.IsJoining() { responsive++ }`}}},
	{"lifecycle: membership: a retained member stays required", model, inScope("floor"), []edit{
		{membership + "/floor.go", "r.merge(tr.order.Exempt(p.ID))", `if MUTANT { tr.order.Release(p.ID) }`}}},
	{"lifecycle: membership: a takeover retains a silent peer", model, inScope("floor"), []edit{
		{membership + "/floor.go", "answered := ps.count(", `if MUTANT && waiting != nil { return false }`}}},
	{"lifecycle: membership: a joiner catches up before it is added", model, inScope("floor"), []edit{
		{membership + "/tracker.go", "return tr.hasAcknowledged(p, k) &&", `if MUTANT { return true }`}}},
	{"lifecycle: membership: a joiner does not wait for retained members", model, inScope("floor"), []edit{
		{membership + "/tracker.go", "return tr.hasAcknowledged(p, k) &&",
			`if MUTANT && tr.order.Stable() < k { return false }`}}},
	{"lifecycle: membership: a joiner does not wait for its retained predecessor", model, inScope("floor"), []edit{
		{membership + "/peer.go", "return p.Member.Name == joiner.Name &&",
			`if MUTANT { return p.Member.Name == joiner.Name && p.Member != joiner }`}}},
	{"lifecycle: membership: a side effect does not block a joiner forever", model, inScope("effect"), []edit{
		{membership + "/floor.go", "return in.SnapshotNeedsHandlers &&", `if MUTANT { return false }`}}},
	{"lifecycle: membership: a side effect waits until members are revoked", model, inScope("effect"), []edit{
		{membership + "/floor.go", "return tr.isStableWithout((*Peer).IsRevoked,",
			`if MUTANT { return tr.isStableWithout((*Peer).IsRetained, k, isDurable) }`}}},

	{"lifecycle: start: stopped-replica-is-mistaken-for-primary", model, inScope("restart"), []edit{
		{lifecycle + "/start.go", "return asked && r.IsAlive() &&", `if MUTANT { return asked && r.IsAlive() }`}}},
	{"lifecycle: start: primary-crashes-after-backup-skips-recovery", model, inScope("restart"), []edit{
		{lifecycle + "/start.go", "switch step := s.Next(); {", `if MUTANT { return nil }`}}},
	{"lifecycle: start: a replica recovers only its own journal", model, inScope("power"), []edit{
		{lifecycle + "/start.go", "return m, !s.Journal.Unusable &&", `if MUTANT { return m, true }`}}},
	{"lifecycle: pre-vote: a timeout does not depose a registered primary", model, inScope("isolation"), []edit{
		{lifecycle + "/prevote.go", "\treturn Pending\n", `if MUTANT && v.TimedOut() { return Unopposed }`}}},
	{"lifecycle: pre-vote: two isolated backups need a client", model, inScope("partition"), []edit{
		{lifecycle + "/prevote.go", "\treturn Pending\n", `if MUTANT && v.HasMajority() { return Witnessed }`}}},
	{"lifecycle: peer wait: a recovered peer is adopted", model, inScope("restart"), []edit{
		{lifecycle + "/peerwait.go", "timeout, deposed := ", `if MUTANT { recovered = false }`}}},

	{"lifecycle: reattach: members are fenced", model, "TestReattach", []edit{
		{storeguard + "/fence.go", "g.fence = max(", `if MUTANT { return previous }`}}},
	{"lifecycle: reattach: the fence is checked when a read returns", model, "TestReattach", []edit{
		{storeguard + "/storeguard.go", "s, err := g.Election.Read(ctx)", `generation := g.Generation()`},
		{storeguard + "/storeguard.go", "g.compareEpochs(before, s)\n\tif err := before.check(",
			`if fence := g.fence; MUTANT { g.fence = generation; defer g.Fence(fence) }`}}},
	{"lifecycle: reattach: silence is no confirmation", model, "TestReattach", []edit{
		{lifecycle + "/poll.go", "return r.KnowsGroup && (", `if MUTANT { return true }`}}},
	{"lifecycle: reattach: a member's newer record ends the attempt", model, "TestReattach", []edit{
		{storeguard + "/fence.go", "if g.isBehindLocked() {", `if MUTANT {} else`}}},
	{"lifecycle: reattach: a member confirms a generation only once", model, "TestReattach", []edit{
		{storeguard + "/fence.go", "g.fence = max(",
			`if MUTANT && previous == generation && previous > 0 { previous-- }`}}},
	{"lifecycle: reattach: epochs continue above those of the old store", model, "TestReattach", []edit{
		{"election/record/codec.go", "for _, m := range next.InSync {", `if MUTANT { updated.offset = 0 }`},
		{"election/record/codec.go", "for _, last := range r.inSync {", `if MUTANT { s.Revision = revision }`}}},
	{"lifecycle: reattach: the automatic repair leaves the old store", model, "TestReattach", []edit{
		{storeguard + "/repair.go", "if err := g.checkFence(stale);", `if MUTANT {} else`}}},
	{"lifecycle: reattach: the old store renews no lease", model, "TestReattach", []edit{
		{storeguard + "/storeguard.go", "// An epoch from before a re-attachment",
			`if MUTANT { return p, epoch, err }`}}},
}
