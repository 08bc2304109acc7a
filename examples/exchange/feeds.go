package exchange

import (
	"context"
	"iter"

	"github.com/understudy-rpc/understudy"
	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
)

// WatchTrades sends every event of a topic.
func (Service) WatchTrades(req *pb.WatchTradesRequest, stream pb.Exchange_WatchTradesServer) error {
	if err := checkNames(req.Symbol); err != nil {
		return err
	}
	return trades.Follow(stream, understudy.Key(req.Symbol), req.After)
}

// WatchDepth sends the latest result of a query.
func (s Service) WatchDepth(req *pb.DepthRequest, stream pb.Exchange_WatchDepthServer) error {
	return understudy.Follow(stream, func(ctx context.Context, _ *pb.Depth) (*pb.Depth, error) {
		return s.GetDepth(ctx, req)
	})
}

func (Service) GetDepth(ctx context.Context, req *pb.DepthRequest) (*pb.Depth, error) {
	if err := checkNames(req.Symbol); err != nil {
		return nil, err
	}
	return &pb.Depth{
		Bids:      best(levels.Scan(ctx, understudy.Key(req.Symbol, pb.Side_BUY.String()), understudy.Reverse())),
		Asks:      best(levels.Scan(ctx, understudy.Key(req.Symbol, pb.Side_SELL.String()))),
		LastTrade: trades.Last(ctx, understudy.Key(req.Symbol)),
	}, nil
}

// best returns the first levels of one side of a book.
func best(side iter.Seq2[understudy.Path, *pb.Level]) []*pb.Level {
	var first []*pb.Level
	for _, level := range side {
		first = append(first, level)
		if len(first) == depthLevels {
			break
		}
	}
	return first
}
