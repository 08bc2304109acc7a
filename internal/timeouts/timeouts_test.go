package timeouts

import (
	"os"
	"reflect"
	"regexp"
	"testing"
	"time"
)

func TestDefaultsAreDocumented(t *testing.T) {
	page, err := os.ReadFile("../../docs/reference/limits-and-timeouts.md")
	if err != nil {
		t.Fatal(err)
	}
	set := reflect.ValueOf(Set{})
	for i := range set.NumMethod() {
		name := set.Type().Method(i).Name
		method := set.Method(i)
		rtt := []reflect.Value{reflect.ValueOf(time.Duration(0))}
		want := method.Call(rtt[:method.Type().NumIn()])[0].Interface()
		row := regexp.MustCompile(`(?m)^\| .Set\.` + name + `. \|.*\| (\d+) (m?s) \|$`).FindStringSubmatch(string(page))
		if row == nil {
			t.Errorf("%s is not documented", name)
		} else if got, _ := time.ParseDuration(row[1] + row[2]); got != want {
			t.Errorf("%s is documented as %v, want %v", name, got, want)
		}
	}
}
