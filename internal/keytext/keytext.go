package main

import (
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/understudy-rpc/understudy/internal/tables"
)

const (
	// nameSeparator stands between the names of a key that is shown. A bare slash cannot, because
	// names such as BTC/USD contain it.
	nameSeparator = " / "
	// pathPrefix precedes the quoted bytes of a stored key that has no plainer form.
	pathPrefix = "path:"
)

// showKey returns a stored key as its owner wrote it: understudy.Key("BTC/USD", 7) becomes
// `BTC/USD / #7`. A name is quoted if it would otherwise be invisible or ambiguous. The result is
// printable, and keysMeantBy finds the key from it.
func showKey(key string) string {
	segments := strings.Split(key, "/")
	names := tables.SplitKey(key)
	for i, name := range names {
		// understudy.Key cannot return this segment, so the owner wrote a Path, without escapes.
		if tables.Key(name) != segments[i] {
			return showPath(key)
		}
		names[i] = showName(name)
	}
	return strings.Join(names, nameSeparator)
}

func showPath(key string) string {
	if isLegible(key) && slices.Contains(keysMeantBy(key), key) {
		return key
	}
	return pathPrefix + strconv.Quote(key)
}

func showName(name string) string {
	digits, isNegative := strings.CutPrefix(name, "-")
	if n, err := strconv.ParseUint(digits, 10, 64); err == nil {
		shown := "#" + strconv.FormatUint(n, 10)
		if isNegative { // the digits are the two's complement
			shown = "#" + strconv.FormatInt(int64(n), 10)
		}
		if segment, _ := integerSegment(shown); segment == name {
			return shown
		}
	}

	_, looksLikeInteger := integerSegment(name)
	looksQuoted := strings.HasPrefix(name, `"`) || strings.HasPrefix(name, pathPrefix+`"`)
	looksLikeTwo := strings.Contains(name, " /") || strings.Contains(name, "/ ")
	if looksLikeInteger || looksQuoted || looksLikeTwo || !isLegible(name) {
		return strconv.Quote(name)
	}
	return name
}

// isLegible reports whether a reader can see, and copy, all of text.
func isLegible(text string) bool {
	return utf8.ValidString(text) && oneLine(text) == text && strings.TrimSpace(text) == text
}

// integerSegment returns the segment for text, if that has the form #N.
func integerSegment(text string) (segment string, ok bool) {
	digits, ok := strings.CutPrefix(text, "#")
	if !ok {
		return "", false
	}
	if n, err := strconv.ParseInt(digits, 10, 64); err == nil {
		return tables.Key(n), true
	}
	if n, err := strconv.ParseUint(digits, 10, 64); err == nil {
		return tables.Key(n), true
	}
	return "", false
}

// keysMeantBy returns the valid keys that a person can mean by text, sorted and each once.
// It accepts the result of showKey, names as they were typed, and the arguments of get and scan.
// BTC/USD is thus either one name or two, and #7 either an integer or a name.
func keysMeantBy(text string) (keys []string) {
	trimmed := strings.TrimSpace(text)
	if quoted, ok := strings.CutPrefix(trimmed, pathPrefix+`"`); ok {
		if key, err := strconv.Unquote(`"` + quoted); err == nil {
			keys = append(keys, key)
		}
	}

	asPrefix := strings.TrimSpace(strings.TrimSuffix(trimmed, "/"))
	for _, text := range []string{text, trimmed, asPrefix} {
		keys = append(keys, string(parseKey(text)))
		for _, separator := range []string{nameSeparator, "/"} {
			keys = append(keys, parseShown(text, separator), parseNames(text, separator))
		}
	}

	keys = slices.DeleteFunc(keys, func(key string) bool { return tables.CheckKey(key) != nil })
	slices.Sort(keys)
	return slices.Compact(keys)
}

// parseNames returns the key of the names in text, and takes each of them literally.
func parseNames(text, separator string) string {
	var segments []string
	for name := range strings.SplitSeq(text, separator) {
		segments = append(segments, tables.Key(name))
	}
	return strings.Join(segments, "/")
}

// parseShown is like parseNames, but undoes showName for each name.
func parseShown(text, separator string) string {
	var segments []string
	for more := true; more; {
		var segment string
		segment, text, more = cutShown(text, separator)
		segments = append(segments, segment)
	}
	return strings.Join(segments, "/")
}

// cutShown is like strings.Cut at the separator that ends the first name, whose segment it returns.
func cutShown(text, separator string) (segment, rest string, more bool) {
	if name, rest, more, ok := cutQuoted(text, separator); ok {
		return tables.Key(name), rest, more
	}

	name, rest, more := strings.Cut(text, separator)
	if segment, ok := integerSegment(name); ok {
		return segment, rest, more
	}
	return tables.Key(name), rest, more
}

// cutQuoted is like strings.Cut after a name in double quotes, which it unquotes. ok is false
// unless text starts with such a name, and then ends or continues with the separator.
func cutQuoted(text, separator string) (name, rest string, more, ok bool) {
	if !strings.HasPrefix(text, `"`) {
		return "", "", false, false
	}

	quoted, _ := strconv.QuotedPrefix(text) // Unquote fails too
	name, err := strconv.Unquote(quoted)
	rest, more = strings.CutPrefix(text[len(quoted):], separator)
	return name, rest, more, err == nil && (more || rest == "")
}

// parseKey returns the key that an argument stands for. It formats the segments of the forms #N and
// #"name" with understudy.Key. "##" at the start of a segment stands for "#".
func parseKey(text string) []byte {
	var segments []string
	for more := true; more; {
		var segment string
		segment, text, more = cutSegment(text)
		segments = append(segments, segment)
	}
	return []byte(strings.Join(segments, "/"))
}

// cutSegment is like strings.Cut at the slash that ends the first segment, which it formats.
func cutSegment(text string) (segment, rest string, more bool) {
	if marked, ok := strings.CutPrefix(text, "#"); ok {
		if name, rest, more, ok := cutQuoted(marked, "/"); ok {
			return tables.Key(name), rest, more
		}
	}

	segment, rest, more = strings.Cut(text, "/")
	if integer, ok := integerSegment(segment); ok {
		return integer, rest, more
	}
	if strings.HasPrefix(segment, "##") {
		return segment[1:], rest, more
	}
	return segment, rest, more
}
