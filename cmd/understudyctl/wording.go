package main

import (
	"fmt"
	"regexp"
	"strings"
)

// count returns n and the words that agree with it, such as "1 slot is" or "2 slots are".
func count[N int | int64 | uint32 | uint64](n N, singular, plural string) string {
	if n == 1 {
		return "1 " + singular
	}
	return fmt.Sprintf("%d %s", n, plural)
}

// joinWords returns a list such as "a, b and c", if conjunction is "and". words must not be empty.
func joinWords(words []string, conjunction string) string {
	last := len(words) - 1
	if last == 0 {
		return words[0]
	}
	return strings.Join(words[:last], ", ") + " " + conjunction + " " + words[last]
}

var plainWord = regexp.MustCompile(`^[\w.,:@%+=/-]+$`)

// shellWord returns printable text as one word of a POSIX shell, in quotes only if it needs them.
func shellWord(text string) string {
	if plainWord.MatchString(text) {
		return text
	}
	return quoteForShell(text)
}

// quoteForShell returns printable text in quotes that a POSIX shell removes.
func quoteForShell(text string) string {
	// These characters end double quotes, or are special within them. Single quotes protect all but
	// the single quote, which must stand escaped between two quoted parts.
	if !strings.ContainsAny(text, "\"$\\`!") {
		return `"` + text + `"`
	}
	return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
}

// unquoteForShell is the inverse of quoteForShell for a text that is not empty. ok is false if word
// is not a result of quoteForShell.
func unquoteForShell(word string) (text string, ok bool) {
	if len(word) <= len(`""`) {
		return "", false
	}
	// Strip the outer characters unchecked. Quoting the result again shows whether they were
	// quotes.
	text = strings.ReplaceAll(word[1:len(word)-1], `'\''`, "'")
	return text, quoteForShell(text) == word
}
