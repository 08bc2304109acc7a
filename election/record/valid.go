package record

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Limits on stored fields, which bound the size of a read.
const (
	maxName     = 128  // bytes of a name
	maxAddr     = 512  // bytes of an address
	maxVersions = 1024 // bytes of the versions of a replica
)

// ValidName returns an *InvalidError unless name is a valid replica or group name: 1 to 128 bytes
// of printable UTF-8 without '/', '?', '#' or '%', which are reserved in target URLs.
func ValidName(name string) error {
	if name == "" {
		return &InvalidError{Field: "name", Reason: "is empty"}
	}
	if err := ValidText("name", name, maxName); err != nil {
		return err
	}
	if i := strings.IndexAny(name, "/?#%"); i >= 0 {
		return &InvalidError{Field: "name", Reason: fmt.Sprintf("contains %q", name[i])}
	}
	return nil
}

// ValidText returns an *InvalidError that names field unless s is printable UTF-8 of at most limit
// bytes.
func ValidText(field, s string, limit int) error {
	if len(s) > limit {
		return &InvalidError{Field: field, Reason: fmt.Sprintf("has %d bytes, at most %d are allowed", len(s), limit)}
	}
	if !utf8.ValidString(s) {
		return &InvalidError{Field: field, Reason: "is not UTF-8"}
	}
	for _, r := range s {
		if !unicode.IsPrint(r) {
			return &InvalidError{Field: field, Reason: fmt.Sprintf("contains unprintable character %q", r)}
		}
	}
	return nil
}

var entryID = regexp.MustCompile(`^[a-z]{1,16}-([0-9]{1,19})-[0-9a-f]{8}$`)

// ParseEntryID returns the order number in the ID of a poison entry (one that crashes replicas),
// such as 42 for "call-42-9f3a61c0". It returns an *InvalidError if id has another form.
func ParseEntryID(id string) (orderNum uint64, err error) {
	match := entryID.FindStringSubmatch(id)
	if match == nil {
		return 0, &InvalidError{Field: "entry", Reason: fmt.Sprintf("%.60q is not of the form call-42-9f3a61c0", id)}
	}
	return strconv.ParseUint(match[1], 10, 64)
}
