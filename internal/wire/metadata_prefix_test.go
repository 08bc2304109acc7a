package wire

import (
	"bytes"
	"fmt"
	"hash/maphash"
	"reflect"
	"strings"
	"sync"
	"testing"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
)

// metadataSeeds are inputs of metadataFromText.
var metadataSeeds = []string{
	"",
	PrincipalKey + ",ada",
	PrincipalKey + ",ada,eve",
	PrincipalKey + "," + strings.Repeat("\xff", MaxPrincipal),
	PrincipalKey + ",ada;" + IdempotencyKey + ",1",
	",empty key;no value;empty value,;UPPER,case",
	"\xff,invalid key",
	"j,1;i,2;h,3;g,4;f,5;e,6;d,7;c,8;b,9;a,10",
	"a," + strings.Repeat("x", 127) + ";b," + strings.Repeat("x", 128),
}

// metadataFromText parses "key,value,value;key,value".
func metadataFromText(text string) metadata.MD {
	md := metadata.MD{}
	for entry := range strings.FieldsFuncSeq(text, func(r rune) bool { return r == ';' }) {
		parts := strings.Split(entry, ",")
		md[parts[0]] = parts[1:]
	}
	return md
}

func FuzzMetadataPrefixAgreesWithProto(f *testing.F) {
	for _, text := range metadataSeeds {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		md := metadataFromText(text)
		encoded, wantErr := MarshalMetadata(md)
		want := protowire.AppendBytes([]byte(metadataTag), encoded)

		got, err := MetadataPrefix(md)
		if (err == nil) != (wantErr == nil) {
			t.Fatalf("MetadataPrefix(%q) has the error %v, want %v", md, err, wantErr)
		}
		if err == nil && !bytes.Equal(got, want) {
			t.Fatalf("MetadataPrefix(%q) = %x, want %x", md, got, want)
		}
	})
}

func FuzzSplitMetadataAgreesWithProto(f *testing.F) {
	for _, text := range metadataSeeds {
		encoded, _ := MarshalMetadata(metadataFromText(text)) // an invalid result is a good seed too
		f.Add(encoded)
		f.Add(encoded[:len(encoded)/2])
		f.Add(bytes.Repeat(encoded, 2))
	}
	f.Add([]byte("\x0a\x06\x12\x01v\x0a\x01k"))          // the value precedes the key
	f.Add([]byte("\x0a\x09\x0a\x01k\x12\x01v\x0a\x01l")) // a second key replaces the first
	f.Add([]byte("\x0a\x86\x00\x0a\x01k\x12\x01v"))      // a padded length
	f.Add([]byte("\x0a\x06\x0a\x01\xff\x12\x01v"))       // a key that is not UTF-8
	f.Fuzz(checkSplitMetadata)
}

func checkSplitMetadata(t *testing.T, encoded []byte) {
	want, wantErr := UnmarshalMetadata(encoded)
	for range 2 { // the second result may come from the cache
		request := protowire.AppendBytes([]byte(metadataTag), encoded)
		request = append(request, "message"...)
		got, message, err := SplitMetadata(request)
		if string(message) != "message" {
			t.Fatalf("the message after %x is %q", encoded, message)
		}

		clear(request) // the metadata must not alias it
		if !reflect.DeepEqual(got, want) || (err == nil) != (wantErr == nil) {
			t.Fatalf("the metadata in %x is %q, %v; want %q, %v", encoded, got, err, want, wantErr)
		}
	}
}

func TestSplitMetadataAgreesWithProtoOnEveryCorruptByte(t *testing.T) {
	t.Parallel()
	valid := appendMetadataEntry(nil, PrincipalKey, []string{"ada"})
	for i := range valid {
		for value := range 256 {
			corrupt := bytes.Clone(valid)
			corrupt[i] = byte(value)
			checkSplitMetadata(t, corrupt)
		}
	}
}

func TestPrincipalCacheIsBoundedAndKeepsNamesApart(t *testing.T) {
	t.Parallel()
	c := &principalCache{seed: maphash.MakeSeed()}
	var clients sync.WaitGroup
	for _, length := range []int{8, 8, MaxPrincipal, 16 * MaxPrincipal} {
		clients.Go(func() {
			for i := range 8 * maxCachedPrincipals {
				name := fmt.Sprintf("%0*d", length, i)
				md, err := c.decode(appendMetadataEntry(nil, PrincipalKey, []string{name}))
				if err != nil || Principal(md) != name {
					t.Errorf("name %d of %d bytes was decoded as %.20q, %v", i, length, md, err)
				}
			}
		})
	}
	clients.Wait()

	// Each empty value has 2 bytes in the request, but 16 in memory.
	if _, err := c.decode(appendMetadataEntry(nil, PrincipalKey, make([]string, 500))); err != nil {
		t.Fatal(err)
	}

	for i := range c.entries {
		e := c.entries[i].Load()
		if e == nil {
			continue
		}
		if values := len(e.md[PrincipalKey]); len(e.encoded) > maxCachedSize || values != 1 {
			t.Errorf("the cache holds an entry of %d bytes with %d values", len(e.encoded), values)
		}
	}
}

func TestRecurringPrincipalIsDecodedOnce(t *testing.T) {
	request, err := MetadataPrefix(metadata.Pairs(PrincipalKey, strings.Repeat("a", MaxPrincipal)))
	if err != nil {
		t.Fatal(err)
	}
	allocs := testing.AllocsPerRun(100, func() { _, _, err = SplitMetadata(request) })
	if allocs != 0 || err != nil {
		t.Errorf("SplitMetadata made %v allocations and returned %v, want none and nil", allocs, err)
	}
}
