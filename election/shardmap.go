package election

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// SetShardMap implements Election.
func (e *etcd) SetShardMap(ctx context.Context, m ShardMap) error {
	if err := cmp.Or(e.invalid, m.Validate()); err != nil {
		return err
	}
	key := e.keys.shardMap()
	stored, err := e.get(ctx, key)
	if err != nil {
		return fmt.Errorf("election: set shard map: %w", err)
	}
	var current ShardMap
	var mod int64
	for _, kv := range stored.Kvs {
		current, _ = decodeShardMap(kv.Value) // Read omits a malformed map, so it counts as version 0
		mod = kv.ModRevision
	}
	if m.Version != current.Version+1 {
		return ErrStaleView
	}
	put := clientv3.OpPut(key, encode(m))
	resp, err := e.commit(ctx, "set shard map",
		clientv3.OpTxn([]clientv3.Cmp{unchanged(key, mod)}, []clientv3.Op{put}, nil))
	if err == nil && !resp.Succeeded {
		return ErrStaleView
	}
	return err
}

// decodeShardMap returns the zero map with any error.
func decodeShardMap(value []byte) (ShardMap, error) {
	if len(value) > maxShardMapSize {
		return ShardMap{}, fmt.Errorf("has more than %d bytes", maxShardMapSize)
	}
	var m ShardMap
	if err := json.Unmarshal(value, &m); err != nil {
		return ShardMap{}, err
	}
	if err := m.Validate(); err != nil {
		return ShardMap{}, err
	}
	return m, nil
}
