package election

import (
	"cmp"
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// SetWatermark implements Election.
func (e *etcd) SetWatermark(ctx context.Context, w Watermark) error {
	if err := cmp.Or(e.invalid, w.Member.Validate()); err != nil {
		return err
	}
	inSync := clientv3.Compare(clientv3.Value(e.keys.inSync(w.Member.Name)), "=", encodeInSync(w.Member))
	put := clientv3.OpPut(e.keys.watermark(), encodeWatermark(w))
	ok, err := e.commitFenced(ctx, "set watermark", e.keys.watermark(), []clientv3.Cmp{inSync}, put)
	if err == nil && !ok {
		return ErrNotInSync
	}
	return err
}

type watermarkJSON struct {
	Name        string `json:"name"`
	Incarnation string `json:"incarnation"`
	OrderNum    uint64 `json:"orderNum"`
}

func encodeWatermark(w Watermark) string {
	return encode(watermarkJSON{w.Member.Name, encodeHex(w.Member.Incarnation), w.OrderNum})
}

func decodeWatermark(value []byte) (Watermark, error) {
	var j watermarkJSON
	if err := decode(value, &j); err != nil {
		return Watermark{}, err
	}
	m, err := decodeMember(j.Name, j.Incarnation)
	return Watermark{Member: m, OrderNum: j.OrderNum}, err
}
