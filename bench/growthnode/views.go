package growthnode

import (
	"context"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/jobs"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
)

// RewrittenRows is the number of rows that each of the methods Rewrite… replaces.
const RewrittenRows = 100

// classes is the number of groups in a sum.
const classes = 10

var (
	// The table reported is for reads, and has every kind of view.
	reported    = understudy.NewTable[*jobs.Job]("reported")
	allByRank   = understudy.NewIndexFunc(reported, 0, rankOf)
	queueTotals = understudy.NewSum(reported, 1, classOf)
	allTotals   = understudy.NewSum(reported, 0, classOf)

	// These tables are for writes. Each has one view, in place of the index that ranked has.
	computed  = understudy.NewTable[*jobs.Job]("computed")
	summed    = understudy.NewTable[*jobs.Job]("summed")
	allSummed = understudy.NewTable[*jobs.Job]("all-summed")

	viewDeclarations = []understudy.Declaration{reported, allByRank, queueTotals, allTotals,
		computed, understudy.NewIndexFunc(computed, 1, rankOf),
		summed, understudy.NewSum(summed, 1, classOf),
		allSummed, understudy.NewSum(allSummed, 0, classOf)}
)

var viewMethods = []testservice.Method{
	fill("FillReported", reported),
	fill("FillComputed", computed),
	fill("FillSummed", summed),
	fill("FillAllSummed", allSummed),

	rewrite("RewriteRanked", ranked),
	rewrite("RewriteComputed", computed),
	rewrite("RewriteSummed", summed),
	rewrite("RewriteAllSummed", allSummed),

	testservice.Unary("QueueTotal", (*service).queueTotal).ReadOnly().Key("queue"),
	testservice.Unary("Total", (*service).total).ReadOnly(),
	testservice.Unary("RankedPage", (*service).rankedPage).ReadOnly(),
}

// rankOf is the function of the computed indexes. It sorts the jobs by descending priority. The
// result true includes every row in the index.
func rankOf(_ understudy.Path, j *jobs.Job) (int64, bool) { return -int64(j.Priority), true }

// classOf is the function of the sums. It groups the jobs into classes, and adds up their
// priorities. The result true includes every row in the sum.
func classOf(_ understudy.Path, j *jobs.Job) (uint32, int64, bool) {
	return j.Priority % classes, int64(j.Priority), true
}

// rewrite returns a method that gives new priorities to RewrittenRows jobs, starting with the one
// in its request. That changes their positions in an index, and their groups in a sum. The method
// locks the request's queue, below which keyOf puts each job.
func rewrite(name string, table *understudy.Table[*jobs.Job]) testservice.Method {
	return testservice.Unary(name, func(_ *service, ctx context.Context, first *jobs.Job) (*jobs.Reply, error) {
		for i := range uint32(RewrittenRows) {
			// 37 has no factor in common with 1000 or with classes, so the rows get distinct
			// priorities in every class. The range of priorities and the payload's size are those
			// of the rows that fill stores.
			j := &jobs.Job{Queue: first.Queue, Id: first.Id + uint64(i), Priority: (first.Priority + 37*i) % 1000,
				Payload: make([]byte, 20)}
			table.Put(ctx, keyOf(j), j)
		}
		return new(jobs.Reply), nil
	}).Key("queue")
}

// queueTotal counts the rows of j's class in its queue.
func (*service) queueTotal(ctx context.Context, j *jobs.Job) (*jobs.Batch, error) {
	return countOf(queueTotals.Get(ctx, understudy.Key(j.Queue), j.Priority%classes))
}

// total counts the rows of j's class in all queues. allTotals has one set of groups for the whole
// table, so its key is empty.
func (*service) total(ctx context.Context, j *jobs.Job) (*jobs.Batch, error) {
	return countOf(allTotals.Get(ctx, "", j.Priority%classes))
}

// countOf returns the reply with the count of t. It fails for an empty group, because the benchmark
// would then measure a read of nothing.
func countOf(t understudy.Total) (*jobs.Batch, error) {
	if t.Count == 0 {
		return nil, errMissing
	}
	return &jobs.Batch{Count: uint32(t.Count)}, nil
}

// rankedPage reads a page of the rows of all queues that rank below j, and returns the last.
func (*service) rankedPage(ctx context.Context, j *jobs.Job) (*jobs.Job, error) {
	// rankOf ignores the row's key.
	rank, _ := rankOf("", j)
	// The empty key selects all queues, and the empty token the first page after rank. A short page
	// fails, because the benchmark would then measure a cheaper read.
	page, _ := allByRank.Page(ctx, "", PageRows, "", understudy.After(rank))
	if len(page) < PageRows {
		return nil, errMissing
	}
	return page[PageRows-1], nil
}
