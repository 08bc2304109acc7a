package replica_test

import (
	"reflect"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/protostruct"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
)

// setAllFields gives every part of v a nonzero value.
func setAllFields(v reflect.Value) {
	switch kind := v.Kind(); {
	case v.Type() == reflect.TypeFor[time.Time]():
		v.Set(reflect.ValueOf(time.Unix(1, 2).UTC()))
	case kind == reflect.Struct:
		for i := range v.NumField() {
			setAllFields(v.Field(i))
		}
	case kind == reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		setAllFields(v.Elem())
	case kind == reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		setAllFields(v.Index(0))
	case kind == reflect.Bool:
		v.SetBool(true)
	default:
		v.Set(reflect.ValueOf('x').Convert(v.Type()))
	}
}

func TestStatusProtoHasEveryField(t *testing.T) {
	var want, got replica.Status
	setAllFields(reflect.ValueOf(&want).Elem())
	message := new(pb.ReplicaStatus)
	protostruct.Encode(message, want)
	protostruct.Decode(&got, message)
	if !reflect.DeepEqual(got, want) {
		t.Errorf("status.proto lacks a field:\n got %+v\nwant %+v", got, want)
	}
}

func TestStatusProtoAcceptsBinaryKeys(t *testing.T) {
	message := new(pb.ReplicaStatus)
	protostruct.Encode(message, replica.Status{BlockedKeys: []replica.BlockedKey{{Key: "\xff"}}})
	if _, err := proto.Marshal(message); err != nil {
		t.Error(err)
	}
}
