package settings

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
)

func TestListsMayContainSpaces(t *testing.T) {
	t.Parallel()
	c := Common{Dev: true, Etcd: "127.0.0.1:1, localhost:2\n"}
	if p := c.Check(); len(p) > 0 {
		t.Errorf("Check = %v, want that both members count as local", p)
	}

	const want = "127.0.0.1:1,localhost:2/shop"
	if l, err := c.Locate("shop", nil); l.Target != want || err != nil {
		t.Errorf("Locate = %q, %v; want %q", l.Target, err, want)
	}

	l, err := Common{Seeds: "a:1,\n\tb:2 "}.Locate("shop", nil)
	if !slices.Equal(l.Seeds, []string{"a:1", "b:2"}) || err != nil {
		t.Errorf("Locate = %q, %v; want two seeds without spaces", l.Seeds, err)
	}
}

func TestEtcdWithASchemeIsRefused(t *testing.T) {
	t.Parallel()
	c := Common{Etcd: "http://a:1,http://b:2", EtcdInsecure: true, Insecure: true}
	_, err := c.Locate("shop", nil)
	if got := fmt.Sprint(errors.Join(c.Check()...), err); !strings.Contains(got, "without http:// or https://") {
		t.Errorf("the problems are %q, want one that names the scheme", got)
	}
}
