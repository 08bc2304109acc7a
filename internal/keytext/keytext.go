// Package keytext converts between stored keys and the text that an operator reads and types. Split
// finds the parts of a key as its owner wrote them, and Show joins those for logs, notices and
// tables. Parse is its inverse, and a Query has all that a person can mean by a text. The errors
// that a caller receives have the stored form.
//
// A stored key is a path of segments that slashes separate. understudy.Key, which is tables.Key
// here, makes one segment of each part: it escapes a name, so that it has no slash, and pads an
// integer with zeros. A topic is a sequence of numbered events under one key.
package keytext

import (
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

// A Part is a name or an integer of a key, or a whole key that consists of neither.
type Part struct {
	Kind Kind
	Text string
}

// A Kind says what the text of a Part is.
type Kind string

// The kinds of parts.
const (
	Name    Kind = "name"    // any bytes, as they were passed to understudy.Key
	Integer Kind = "integer" // in the form #7
	Path    Kind = "path"    // a key that understudy.Key cannot return, as it is stored
)

// Split returns the parts of a stored key: a Name and an Integer for understudy.Key("BTC/USD", 7).
//
// The key of a topic's event has the same parts as that of a row below the topic's key, so only the
// table tells them apart; see AsEvent.
func Split(key string) []Part {
	// An event's key is its topic's key, a special separator and its number. With a slash in place
	// of the separator, it splits like any key. If it still does not, return the original as a
	// Path.
	if topicKey, number, ok := cutEvent(key, tables.EventSeparator); ok {
		if parts := splitExactly(topicKey + "/" + number); parts[0].Kind != Path {
			return parts
		}
	}
	return splitExactly(key)
}

// splitExactly is like Split, but returns the key of an event as a Path. It does so for every key
// with a segment that understudy.Key cannot have produced.
func splitExactly(key string) (parts []Part) {
	for segment := range strings.SplitSeq(key, "/") {
		// SplitKey unescapes the segment, and returns nothing for an empty one. Key has produced
		// the segment only if escaping the name again restores it.
		names := tables.SplitKey(segment)
		if len(names) == 0 || tables.Key(names[0]) != segment {
			return []Part{{Path, key}}
		}
		parts = append(parts, partOf(names[0]))
	}
	return parts
}

// partOf returns an Integer if name is the stored form of one, and otherwise a Name. understudy.Key
// stores an integer with a fixed number of digits, so that keys sort numerically.
func partOf(name string) Part {
	digits, isNegative := strings.CutPrefix(name, "-")
	n, err := strconv.ParseUint(digits, 10, 64)
	if err != nil {
		return Part{Name, name}
	}

	text := "#" + strconv.FormatUint(n, 10)
	if isNegative { // the digits are the two's complement
		text = "#" + strconv.FormatInt(int64(n), 10)
	}

	// A name such as "7" parses as a number too, but is not the stored form of that number.
	if segment, _ := integerSegment(text); segment != name {
		return Part{Name, name}
	}
	return Part{Integer, text}
}

// Show returns the result of Split as one line: understudy.Key("BTC/USD", 7) becomes
// `BTC/USD / #7`. A name is quoted if it would otherwise be invisible or ambiguous. The result is
// printable, and Parse returns the key from it, unless that is the key of an event.
func Show(key string) string { return join(Split(key)) }

// ShowAll returns the result of Show for each key.
func ShowAll(keys []string) (shown []string) {
	for _, key := range keys {
		shown = append(shown, Show(key))
	}
	return shown
}

// Exact is like Show, but never prints two keys alike. It prints the key of a topic's event in its
// stored form, so that Parse returns that key.
func Exact(key string) string { return join(splitExactly(key)) }

// Unambiguous returns a text for which a Query has no other meaning than key.
func Unambiguous(key string) string { return pathPrefix + strconv.Quote(key) }

// join returns the text for a key with the given parts. It quotes whatever Parse would otherwise
// read as another key.
func join(parts []Part) string {
	first := parts[0]
	if first.Kind == Path {
		if isLegible(first.Text) && IsArgument(first.Text) {
			return first.Text
		}
		return Unambiguous(first.Text)
	}

	var texts []string
	for i, p := range parts {
		startsLikeFlag := i == 0 && looksLikeFlag(p.Text)
		isAmbiguous := needsQuotes(p.Text) || startsLikeFlag
		if p.Kind == Name && isAmbiguous {
			p.Text = strconv.Quote(p.Text)
		}
		texts = append(texts, p.Text)
	}
	shown := strings.Join(texts, nameSeparator)

	// Without a separator, Parse takes a name such as BTC/USD for a stored path.
	isLoneName := len(parts) == 1 && first.Kind == Name
	if isLoneName && Parse(shown) != tables.Key(first.Text) {
		return strconv.Quote(first.Text)
	}
	return shown
}

// IsArgument reports whether a stored key can be passed to a command as it is: the command neither
// takes it for a flag, nor parses it as another key.
func IsArgument(key string) bool { return !looksLikeFlag(key) && Parse(key) == key }

// looksLikeFlag reports whether a command would take text for a flag. The quotes of a shell do not
// prevent that, so a user with the name --limit=0 could make an operator's scan print all rows.
func looksLikeFlag(text string) bool { return strings.HasPrefix(text, "-") }

// AsEvent reads a key that ends with an unsigned integer as an event of a topic. Show prints the
// row "orders / #7" and event 7 of the key "orders" alike, but their stored keys differ. AsEvent
// returns the stored keys of "orders" and of that event. ok is false if key does not end with such
// an integer.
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

// needsQuotes reports whether a reader or Parse would mistake name for something else, unless it is
// quoted.
func needsQuotes(name string) bool {
	_, looksLikeInteger := integerSegment(name)
	// These prefixes start the quoted forms of Show, of a stored path and of Unambiguous.
	looksQuoted := strings.HasPrefix(name, `"`) || strings.HasPrefix(name, `#"`) ||
		strings.HasPrefix(name, pathPrefix+`"`)
	// A slash beside a space resembles nameSeparator, or forms it with an adjacent one.
	looksLikeTwo := strings.Contains(name, " /") || strings.Contains(name, "/ ")
	return looksLikeInteger || looksQuoted || looksLikeTwo || !isLegible(name)
}

// isLegible reports whether a reader can see, and copy, all of text.
func isLegible(text string) bool {
	isHidden := func(r rune) bool { return !strconv.IsPrint(r) }
	return utf8.ValidString(text) && !strings.ContainsFunc(text, isHidden) && strings.TrimSpace(text) == text
}

// integerSegment returns the stored form of the integer in a text such as #7. ok is false for any
// other text.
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
	if key, ok := parseUnambiguous(text); ok {
		return key
	}

	// Text is from Show if it starts with a quoted name, or has Show's separator. But Show never
	// starts with #", so that is a stored path, whose quoted name may contain the separator.
	_, _, _, isQuoted := cutQuoted(text, nameSeparator)
	hasSeparator := strings.Contains(text, nameSeparator) && !strings.HasPrefix(text, `#"`)
	if isQuoted || hasSeparator {
		return parseShown(text)
	}
	return parsePath(text)
}

// parseUnambiguous is the inverse of Unambiguous.
func parseUnambiguous(text string) (key string, ok bool) {
	quoted, ok := strings.CutPrefix(text, pathPrefix+`"`)
	if !ok {
		return "", false
	}
	key, err := strconv.Unquote(`"` + quoted)
	return key, err == nil
}

// parseShown is Parse for names and integers that Show has joined.
func parseShown(text string) string {
	var segments []string
	for more := true; more; {
		var segment string
		segment, text, more = cutShown(text)
		segments = append(segments, segment)
	}
	return strings.Join(segments, "/")
}

// cutShown parses the first name or integer of a result of Show. It returns that part's stored
// form, and the text after the separator. more is false if it was the last part.
func cutShown(text string) (segment, rest string, more bool) {
	if name, rest, more, ok := cutQuoted(text, nameSeparator); ok {
		return tables.Key(name), rest, more
	}

	name, rest, more := strings.Cut(text, nameSeparator)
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

	quoted, _ := strconv.QuotedPrefix(text) // empty after an error, so that Unquote fails too
	name, err := strconv.Unquote(quoted)
	rest, more = strings.CutPrefix(text[len(quoted):], separator)
	endsPart := more || rest == ""
	return name, rest, more, err == nil && endsPart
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

// cutSegment parses the first segment of a stored path, which may use the forms #N, #"name" and ##.
// It returns that segment's stored form, and the text after the slash. more is false if it was the
// last segment.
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
