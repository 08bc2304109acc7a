//go:build mutants

package main

const (
	model      = "replica/internal/model"
	lifecycle  = "replica/internal/rules/lifecycle"
	transition = "election/record/transition.go"
	storeguard = "internal/storeguard"
)

func init() { patches = append(patches, lifecyclePatches...) }

// inScope returns the test that searches one scope of the lifecycle model.
func inScope(name string) string { return "TestLifecycle/^" + name + "$" }

// lifecyclePatches has the mutants of the lifecycle. The model must find all but one.
var lifecyclePatches = []patch{
	{"lifecycle: record: an election needs the epoch that the candidate saw", model, inScope("partition"), []edit{
		{transition, "c := s.next(self.Name)", `if MUTANT { seen = s.Epoch }`}}},
	{"lifecycle: record: an evicted replica cannot be elected", model, inScope("pair"), []edit{
		{transition, "return Change{}, ErrNotInSync\n\tcase !s.IsInSync(self):", `if MUTANT { c.add(r); break }`}}},
	{"lifecycle: record: an election can keep the former primary", model, inScope("floor"), []edit{
		{transition, "c.remove(s.Primary)\n\t}\n\tc.startEpoch(r, 0)", `c.remove(s.Primary)
		case MUTANT:`}}},
	{"lifecycle: record: an election and an eviction together keep the floor", model, inScope("race"), []edit{
		{"election/record/floor.go", "remaining := len(s.InSync) - 1", `if MUTANT { return false }`}}},
	{"lifecycle: record: a deposed primary cannot change the in-sync set", model, inScope("race"), []edit{
		{transition, "if s.Epoch == 0 || s.Epoch != epoch {", `if MUTANT { return nil }`}}},

	{"lifecycle: lease: every member must echo", model, inScope("partition"), []edit{
		{lease + "/echo.go", "all.members++\n\tif",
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
		{membership + "/floor.go", "r.merge(tr.order.Exempt(p.ID))", `if MUTANT { tr.order.Remove(p.ID) }`}}},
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
	{"lifecycle: membership: calls wait for a retained member's log at any floor", scenario,
		"TestPrimaryRefusesNoCallThatARetainedMemberMayHaveLogged", []edit{
			{member + "/primary_floor.go", "if mayOrder() {", `if MUTANT && !pr.Backups.belowFloor() { return nil }`}}},

	{"lifecycle: start: stopped-replica-is-mistaken-for-primary", model, inScope("restart"), []edit{
		{lifecycle + "/start.go", "return asked && r.IsAlive() &&", `if MUTANT { return asked && r.IsAlive() }`}}},
	{"lifecycle: start: primary-crashes-after-backup-skips-recovery", model, inScope("restart"), []edit{
		{lifecycle + "/start.go", "switch step := s.Next(); {", `if MUTANT { return nil }`}}},
	{"lifecycle: start: a replica recovers only its own journal", model, inScope("power"), []edit{
		{lifecycle + "/start.go", "return m, !s.Journal.Unusable &&", `if MUTANT { return m, true }`}}},
	{"lifecycle: pre-vote: a timeout does not depose a registered primary", model, inScope("isolation"), []edit{
		{lifecycle + "/prevote.go", "c := v.Clients",
			`if MUTANT && v.TimedOut() && !v.isVetoed() { return Unopposed }`}}},
	{"lifecycle: pre-vote: two isolated backups need a client", model, inScope("partition"), []edit{
		{lifecycle + "/prevote.go", "c := v.Clients",
			`if MUTANT && v.HasMajority() && !v.isVetoed() { return Witnessed }`}}},
	{"lifecycle: N6 calling group: a primary that can serve is not deposed", model, inScope("callerlow"), []edit{
		{lifecycle + "/prevote.go", "c := v.Clients",
			`if MUTANT && v.Clients.OnlyGroups && v.HasMajority() && !v.isVetoed() { return Witnessed }`}}},
	{"lifecycle: peer wait: a recovered peer is adopted", model, inScope("restart"), []edit{
		{lifecycle + "/peerwait.go", "timeout := w.Timeout()", `if MUTANT { recovered = false }`}}},

	{"lifecycle: D9 disk quorum: a recovery needs a second journal", model, inScope("power"), []edit{
		{lifecycle + "/peerwait.go", "wasSkipped := diskMayLag", `diskMayLag = diskMayLag && !MUTANT`}}},
	{"lifecycle: D9 disk quorum: only one disk is skipped", model, inScope("power"), []edit{
		{membership + "/quorum.go", "// Any member can be elected",
			`if MUTANT { point = max(point, tr.order.Durable()) }`}}},
	{"lifecycle: D9 disk quorum: every replica holds the entry in memory", model, inScope("power"), []edit{
		{membership + "/quorum.go", "tr.quorum = max(", `if MUTANT { point = tr.order.DurableAtAllButOne() }`}}},
	{"lifecycle: D9 disk quorum: the other disks make up the floor", model, inScope("slow"), []edit{
		{membership + "/quorum.go", "return f.JournalsMayLag && f.MinInSync",
			`if MUTANT && tr.countInSync() == 1 && len(tr.Peers) == 1 { return true }`}}},
	{"lifecycle: D9 disk quorum: the disk of a leaving member does not count", model, inScope("slowcut"), []edit{
		{membership + "/quorum.go", "return f.JournalsMayLag && f.MinInSync",
			`if MUTANT { return tr.countInSync() >= f.MinInSync }`}}},
	{"lifecycle: D9 disk quorum: an eviction waits for two disks", model, inScope("slow"), []edit{
		{membership + "/failure.go", "for _, p := range tr.Peers {\n\t\tp.evicting =", `safe = safe || MUTANT`}}},
	{"lifecycle: D9 disk quorum: an eviction waits for inherited entries", model, inScope("slow"), []edit{
		{membership + "/quorum.go", "remains := func(", `if MUTANT { k = tr.quorum; if k == 0 { return true } }`}}},
	{"lifecycle: D9 disk quorum: an election keeps the former primary", model, inScope("slow"), []edit{
		{"election/record/floor.go", "if s.Group.JournalsMayLag() {", `if MUTANT {} else`}}},
	{"lifecycle: D9 disk quorum: a takeover evicts no silent peer", model, inScope("power"), []edit{
		{membership + "/floor.go", "answered := ps.count(", `if MUTANT { f.JournalsMayLag = false }`}}},
	{"lifecycle: D9 disk quorum: a lone recovering replica deposes no primary", scenario,
		"TestFormerPrimaryThatIsCutOffWithItsClientStaysDeposed", []edit{
			{lifecycle + "/prevote.go", "restarted := nameHeld", `v.Recovering = v.Recovering && !MUTANT`}}},

	{"lifecycle: D10 rollback proof: a stale journal is no second journal", model, inScope("rollback"), []edit{
		{lifecycle + "/peerwait.go", "isStale := func(", `if MUTANT { return false }`}}},
	{"lifecycle: D10 rollback proof: the journal of an evicted replica counts", model, inScope("evicted"), []edit{
		{lifecycle + "/rollback.go", "if refutes(r.Proof,", `if MUTANT && !view.Eligible(r) { continue }`}}},
	{"lifecycle: D10 rollback proof: a serving primary stops", model, inScope("evicted"), []edit{
		{lifecycle + "/rollback.go", "deposed := r.View", `if MUTANT && !r.TakingOver { missing = nil }`}}},
	{"lifecycle: D10 rollback proof: a joiner keeps its stable entries", model, inScope("evicted"), []edit{
		{lifecycle + "/rollback.go", "return !refutes(p,", `if MUTANT { return true }`}}},

	{"lifecycle: reattach: members are fenced", model, "TestReattach", []edit{
		{storeguard + "/fence.go", "g.fence = max(", `if MUTANT { return previous }`}}},
	{"lifecycle: reattach: the fence is checked when a read returns", model, "TestReattach", []edit{
		{storeguard + "/storeguard.go", "s, err := g.Election.Read(", `generation := g.Generation()`},
		{storeguard + "/storeguard.go", "g.compareEpochs(before, s)\n\tif err := before.check(",
			`if fence := g.fence; MUTANT { g.fence = generation; defer g.Fence(fence) }`}}},
	{"lifecycle: reattach: silence is no confirmation", model, "TestReattach", []edit{
		{lifecycle + "/poll.go", "if !r.KnowsGroup {", `if MUTANT { return true }`}}},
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
