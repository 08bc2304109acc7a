// Package keytext converts between stored keys and the text that an operator reads and types. Logs,
// notices and tables show a key with Show, and commands read one with Parse. The errors that a
// caller receives have the stored form.
package keytext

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

// Show returns a stored key as its owner wrote it: understudy.Key("BTC/USD", 7) becomes
// `BTC/USD / #7`. A name is quoted if it would otherwise be invisible or ambiguous. The result is
// printable, and Parse returns the key from it.
//
// The key of a topic's event is the exception. It looks like that of a row below the topic's key,
// so only the table tells them apart; see AsEvent.
func Show(key string) string {
	if topicKey, number, ok := cutEvent(key, tables.EventSeparator); ok {
		if shown, ok := showNames(topicKey + "/" + number); ok {
			return shown
		}
	}
	return Exact(key)
}

// ShowAll returns the result of Show for each key.
func ShowAll(keys []string) (shown []string) {
	for _, key := range keys {
		shown = append(shown, Show(key))
	}
	return shown
}

// Exact is like Show, without the exception.
func Exact(key string) string {
	if shown, ok := showNames(key); ok {
		return shown
	}
	if isLegible(key) && Parse(key) == key {
		return key
	}
	return pathPrefix + strconv.Quote(key)
}

// showNames returns false if understudy.Key cannot return key, whose owner has then written a Path.
func showNames(key string) (shown string, ok bool) {
	segments := strings.Split(key, "/")
	names := tables.SplitKey(key)
	for i, name := range names {
		if tables.Key(name) != segments[i] {
			return "", false
		}
		names[i] = showName(name)
	}

	// Without a separator, Parse takes a name such as BTC/USD for a stored path.
	shown = strings.Join(names, nameSeparator)
	if len(names) == 1 && Parse(shown) != key {
		return strconv.Quote(tables.SplitKey(key)[0]), true
	}
	return shown, true
}

// AsEvent returns the key of the event that Show shows like key, if key ends with an integer.
func AsEvent(key string) (topicKey, eventKey string, ok bool) {
	topicKey, number, ok := cutEvent(key, "/")
	return topicKey, topicKey + tables.EventSeparator + number, ok
}

// cutEvent cuts key at the separator that precedes a final unsigned integer.
func cutEvent(key, separator string) (topicKey, number string, ok bool) {
	i := strings.LastIndex(key, separator)
	if i <= 0 {
		return "", "", false
	}
	number = key[i+len(separator):]
	n, err := strconv.ParseUint(number, 10, 64)
	return key[:i], number, err == nil && tables.Key(n) == number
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
	looksQuoted := strings.HasPrefix(name, `"`) || strings.HasPrefix(name, `#"`) ||
		strings.HasPrefix(name, pathPrefix+`"`)
	looksLikeTwo := strings.Contains(name, " /") || strings.Contains(name, "/ ")
	if looksLikeInteger || looksQuoted || looksLikeTwo || !isLegible(name) {
		return strconv.Quote(name)
	}
	return name
}

// isLegible reports whether a reader can see, and copy, all of text.
func isLegible(text string) bool {
	isHidden := func(r rune) bool { return !strconv.IsPrint(r) }
	return utf8.ValidString(text) && !strings.ContainsFunc(text, isHidden) && strings.TrimSpace(text) == text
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

// Parse returns the key for the result of Show. Any other text is a stored path, in which the
// segments #N and #"name" are formatted with understudy.Key, and "##" stands for a leading "#".
func Parse(text string) string {
	if quoted, ok := strings.CutPrefix(text, pathPrefix+`"`); ok {
		if key, err := strconv.Unquote(`"` + quoted); err == nil {
			return key
		}
	}

	_, _, _, isQuoted := cutQuoted(text, nameSeparator)
	hasSeparator := strings.Contains(text, nameSeparator) && !strings.HasPrefix(text, `#"`)
	if isQuoted || hasSeparator {
		return parseShown(text, nameSeparator)
	}
	return parsePath(text)
}

// Meanings returns the valid keys that a person can mean by text, sorted and each once. It accepts
// the result of Show, names as they were typed, and stored paths. BTC/USD is thus either one name
// or two, and #7 either an integer or a name.
func Meanings(text string) (keys []string) {
	trimmed := strings.TrimSpace(text)
	asPrefix := strings.TrimSpace(strings.TrimSuffix(trimmed, "/"))
	for _, text := range []string{text, trimmed, asPrefix} {
		keys = append(keys, Parse(text), parsePath(text), tables.Key(text))
		for _, separator := range []string{nameSeparator, "/"} {
			keys = append(keys, parseShown(text, separator), parseNames(text, separator))
		}
	}
	for _, key := range keys {
		if _, event, ok := AsEvent(key); ok {
			keys = append(keys, event)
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

// parsePath is Parse for a stored path.
func parsePath(text string) string {
	var segments []string
	for more := true; more; {
		var segment string
		segment, text, more = cutSegment(text)
		segments = append(segments, segment)
	}
	return strings.Join(segments, "/")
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
