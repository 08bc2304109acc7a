package logs

import (
	"encoding/json"
	"fmt"
	"io"
	"net/url"
	"strings"
	"testing"
)

func TestShortenURLsKeepsTheHostAndTheCause(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]string{
		`Propfind "https://dav.example/token": EOF`:    `Propfind "https://dav.example/...": EOF`,
		`"Post \"https://hooks.example/token\": EOF"`:  `"Post \"https://hooks.example/...\": EOF"`,
		`Post "https://hooks.example/T0/token": EOF`:   `Post "https://hooks.example/...": EOF`,
		`Get "http://[::1]:80?key=token": EOF`:         `Get "http://[::1]:80/...": EOF`,
		`POST https://hooks.example/token: status 500`: `POST https://hooks.example/...: status 500`,
		`open (postgres://ann:token@db/shop), twice`:   `open (postgres://db/...), twice`,
		`Get "/next?key=token": too many redirects`:    `Get "...": too many redirects`,
		`Get "https://hooks.example": EOF`:             `Get "https://hooks.example": EOF`,
		`parse "12x": row ann/1 is invalid`:            `parse "12x": row ann/1 is invalid`,
	} {
		if got := ShortenRequestURLs(text); strings.Contains(text, `"http`) && got != want {
			t.Errorf("ShortenRequestURLs(%q) = %q, want %q", text, got, want)
		}
		if got := ShortenURLs(text); got != want || ShortenURLs(got) != want {
			t.Errorf("ShortenURLs(%q) = %q, and then %q; want %q", text, got, ShortenURLs(got), want)
		}
	}
}

func TestShortenRequestURLsKeepsALinkForTheReader(t *testing.T) {
	t.Parallel()
	const link = "; see https://help.example/quotes?page=2"
	const want = `Get "https://rates.example/...": EOF` + link
	if got := ShortenRequestURLs(`Get "https://rates.example/?key=token": EOF` + link); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestShortenURLsRemovesATokenFromAnyFormOfAnError(t *testing.T) {
	t.Parallel()
	const token = "s3cr3t"
	check := func(text string) {
		t.Helper()
		if got := ShortenURLs(text); strings.Contains(got, token) || !strings.Contains(got, "EOF") {
			t.Errorf("ShortenURLs(%q) = %q", text, got)
		}
	}

	wellFormed := []string{"https://h/a/" + token, "HTTPS://h:8443/?a=1&key=" + token, "https://" + token + "@h/",
		"https://ann:" + token + "@h", "wss://h/#" + token, "https://h/bot1:" + token + "/send",
		"https://h/(a)," + token}
	for _, raw := range wellFormed {
		for _, operation := range []string{"Post", "Propfind"} {
			err := &url.Error{Op: operation, URL: raw, Err: io.EOF}
			encoded, _ := json.Marshal(err.Error()) // a string
			check(fmt.Sprintf("notify: %v", err))
			check(fmt.Sprintf("notify: %q", err))
			check(fmt.Sprintf("notify: %#v: EOF", err))
			check(fmt.Sprintf("%v\n%v", err, err))
			check(string(encoded))
		}
		check(fmt.Sprintf("POST %s: EOF", raw))
	}

	// These come from a setting with a typing error.
	for _, raw := range []string{"h/" + token, "https://h/" + token + "\r\n", " https://h/a " + token,
		`"https://h/` + token + `"`, "https://h/%zz" + token, "https:/h/" + token} {
		check((&url.Error{Op: "parse", URL: raw, Err: io.EOF}).Error())
		check((&url.Error{Op: "Post", URL: raw, Err: io.EOF}).Error())
	}
}
