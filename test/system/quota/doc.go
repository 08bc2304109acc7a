// Package quota fills the tables of replica processes that have a memory limit. Run it with
// make suite NAME="quota sizing".
package quota
