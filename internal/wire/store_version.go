package wire

import (
	"crypto/hmac"
	"encoding/binary"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// SignStoreVersion sets the MAC of m, so that an untrusted client can carry it between replicas.
func (s *Seal) SignStoreVersion(m *pb.StoreVersion) {
	c := s.macs.Get().(*mac)
	defer s.macs.Put(c)
	m.Mac = append([]byte(nil), c.storeVersionTag(m)...)
}

// VerifyStoreVersion reports whether a replica of this group signed m.
func (s *Seal) VerifyStoreVersion(m *pb.StoreVersion) bool {
	c := s.macs.Get().(*mac)
	defer s.macs.Put(c)
	return hmac.Equal(m.GetMac(), c.storeVersionTag(m))
}

func (m *mac) storeVersionTag(v *pb.StoreVersion) []byte {
	b := append(m.buf[:0], domainStoreVersion)
	b = binary.AppendVarint(b, v.GetRevision())
	b = binary.AppendUvarint(b, v.GetEpoch())
	b = binary.AppendVarint(b, v.GetInSyncRevision())
	m.h.Reset()
	m.h.Write(b)
	m.buf = b
	return m.h.Sum(m.sum[:0])[:macSize]
}
