// Package kitdefault lets one of our test binaries configure all its clusters of understudytest.
package kitdefault

// WithoutContextValues gives every replica the option replica.WithoutContextValues. It serves the
// suites whose interceptors observe, delay or reject calls. Only a TestMain may set it.
var WithoutContextValues bool
