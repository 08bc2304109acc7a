package logs

import (
	"net/url"
	"regexp"
	"strings"
)

var (
	// quotedURL matches the start of the text of a url.Error, such as Post "https://host/path". The
	// URL may be malformed or relative, so only the quotes delimit it.
	quotedURL = regexp.MustCompile(`\b(Get|Head|Post|Put|Patch|Delete|Options|parse) "((?:[^"\\]|\\.)*)"`)

	// otherQuotedURL matches the start of a url.Error with any other method, or of one that has
	// been quoted again. The colon after the URL tells it from a quoted link.
	otherQuotedURL = regexp.MustCompile(`\b([A-Z][a-z]+ \\*")(https?://[^\s"\\]*)(\\*": )`)

	// bareURL matches a URL anywhere in a text, without the punctuation that follows it.
	bareURL = regexp.MustCompile(`[a-zA-Z][a-zA-Z0-9+.-]*://[^\s"]*[^\s"\\':,;)]`)
)

// ShortenURLs reduces each URL in the text of an error to its scheme and its host. The user, the
// path and the query are often credentials, as those of a webhook are.
//
// It works on the text, because an error that was formatted with %v no longer wraps its url.Error.
func ShortenURLs(text string) string {
	return bareURL.ReplaceAllStringFunc(ShortenRequestURLs(text), shortenURL)
}

// ShortenRequestURLs is like ShortenURLs, but only for the URL that a url.Error quotes. It keeps a
// link that the author of the text has meant for its reader.
func ShortenRequestURLs(text string) string {
	text = otherQuotedURL.ReplaceAllStringFunc(text, func(match string) string {
		parts := otherQuotedURL.FindStringSubmatch(match)
		return parts[1] + shortenURL(parts[2]) + parts[3]
	})
	return quotedURL.ReplaceAllStringFunc(text, func(match string) string {
		operation, quoted, _ := strings.Cut(match, " ")
		if !strings.ContainsAny(quoted, "/?") { // no URL, as in: parse "12x"
			return match
		}
		return operation + ` "` + shortenURL(quoted[1:len(quoted)-1]) + `"`
	})
}

// shortenURL marks what it omits with three dots. It omits all of a URL that has no valid host.
func shortenURL(raw string) string {
	u, err := url.Parse(raw)
	if err != nil || u.Host == "" {
		return "..."
	}

	origin := (&url.URL{Scheme: u.Scheme, Host: u.Host}).String()
	if raw == origin {
		return raw
	}
	return origin + "/..."
}
