package tables

import (
	"errors"
	"fmt"
	"slices"
	"strings"
)

// A Template derives a key from a resource name. Its notation is that of google.api.routing
// (AIP-4222), except that it may have several captures:
//
//	template = element { "/" element } [ "/" ]
//	element  = segment | "{" variable [ "=" segment { "/" segment } ] "}"
//	segment  = literal | "*" | "**"
//
// Every replica extracts the keys of logged calls, so the result for a valid template is frozen.
type Template struct {
	segments []templateSegment
}

// templateSegment matches one segment of a name, or all remaining ones.
type templateSegment struct {
	pattern       string // a literal, oneSegment or anySegments
	opens, closes bool   // a capture begins or ends with this segment
}

// The wildcards of a template.
const (
	oneSegment  = "*"  // matches a segment that is not empty
	anySegments = "**" // matches the rest of the name, which may be absent
)

// ParseTemplate returns the template that text describes, such as "{project=projects/*}/**". A
// capture is a part in braces, and may span several segments.
func ParseTemplate(text string) (Template, error) {
	var t Template
	var variables []string // the names of the captures so far
	capturing := false     // an earlier segment has opened a capture that is not closed yet

	for part := range strings.SplitSeq(strings.TrimSuffix(text, "/"), "/") {
		s, variable := parseSegment(part)
		followsAnySegments := len(t.segments) > 0 && t.segments[len(t.segments)-1].pattern == anySegments
		switch {
		case !isPattern(s.pattern):
			return Template{}, fmt.Errorf("segment %q is neither a literal, * nor **", part)
		case followsAnySegments: // ** leaves nothing for this segment to match
			return Template{}, errors.New("** must be the last segment")
		case s.opens && capturing:
			return Template{}, errors.New("captures cannot be nested")
		case s.opens && !isVariable(variable):
			return Template{}, fmt.Errorf("%q is not a valid name for a capture", variable)
		case s.opens && slices.Contains(variables, variable):
			return Template{}, fmt.Errorf("two captures have the name %q", variable)
		case s.closes && !s.opens && !capturing:
			return Template{}, errors.New("a closing brace has no opening one")
		}

		if s.opens {
			variables = append(variables, variable)
			capturing = true
		}
		if s.closes {
			capturing = false
		}
		t.segments = append(t.segments, s)
	}

	switch {
	case capturing:
		return Template{}, errors.New("a capture has no closing brace")
	case len(variables) == 0: // every name would have the empty key
		return Template{}, errors.New("it has no capture, such as {project=projects/*}")
	}
	return t, nil
}

// parseSegment splits the text between two slashes. variable names the capture that it opens.
func parseSegment(part string) (s templateSegment, variable string) {
	part, s.opens = strings.CutPrefix(part, "{")
	part, s.closes = strings.CutSuffix(part, "}")
	if !s.opens {
		s.pattern = part
		return s, ""
	}

	variable, pattern, hasPattern := strings.Cut(part, "=")
	if !hasPattern && s.closes { // {name} is short for {name=*}
		pattern = oneSegment
	}
	s.pattern = pattern
	return s, variable
}

// isPattern reports whether s is a wildcard or a literal. A literal has no comma or space, because
// a key option could not contain it.
func isPattern(s string) bool {
	if s == oneSegment || s == anySegments {
		return true
	}
	return s != "" && !strings.ContainsAny(s, "*{}=, ")
}

func isVariable(s string) bool {
	const allowed = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_-."
	return s != "" && strings.Trim(s, allowed) == ""
}

// Key derives a key from a resource name. Each capture, a part of the template in braces, becomes
// one segment of the key. For example, "projects/{project}/**" turns "projects/p1/jobs/7" into
// "p1". Key returns false unless the whole name matches and no capture is empty.
func (t Template) Key(name string) (key string, ok bool) {
	b := make([]byte, 0, 64)
	end := -1 // of the last matched segment; a slash or the end of the name is there
	captureStart := 0

	for _, s := range t.segments {
		// Match s with the name's next segment.
		start := min(end+1, len(name))
		segment, _, _ := strings.Cut(name[start:], "/")
		switch {
		case s.pattern == anySegments:
			segment = name[start:]
		case segment == "": // the name is too short, or has an empty segment
			return "", false
		case s.pattern != oneSegment && s.pattern != segment: // a literal differs
			return "", false
		}
		end = start + len(segment)

		// A whole capture becomes one segment of the key, because NameKey escapes its slashes.
		if s.opens {
			captureStart = start
		}
		if !s.closes {
			continue
		}
		if captureStart == end { // ** has matched nothing, and a key cannot have an empty name
			return "", false
		}
		b = append(append(b, NameKey(name[captureStart:end])...), '/')
	}

	if end != len(name) { // the name is longer than the template
		return "", false
	}
	return strings.TrimSuffix(string(b), "/"), true
}

// ResourceKey implements understudy.ResourceKey.
func ResourceKey(template, name string) string {
	t, err := ParseTemplate(template)
	if err != nil {
		return templateMark
	}

	key, ok := t.Key(name)
	if !ok {
		return mismatchMark
	}
	return key
}
