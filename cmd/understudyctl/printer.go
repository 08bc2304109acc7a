package main

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"strings"
	"text/tabwriter"

	"github.com/spf13/cobra"
	"golang.org/x/term"
)

// printer writes results in the format selected by --output.
type printer struct{ output string }

func (p *printer) register(cmd *cobra.Command) {
	cmd.Flags().StringVarP(&p.output, "output", "o", "table", "output format: table or json")
	_ = cmd.RegisterFlagCompletionFunc("output", cobra.FixedCompletions([]string{"table", "json"},
		cobra.ShellCompDirectiveNoFileComp))
}

func (p *printer) check() error {
	if p.output != "table" && p.output != "json" {
		return usageError{errOutput}
	}
	return nil
}

// write formats st and writes it in a single call. indent applies to JSON.
func (p *printer) write(w io.Writer, st interface{ table(*strings.Builder) }, indent string) error {
	var b strings.Builder
	if p.output == "table" {
		st.table(&b)
	} else {
		e := json.NewEncoder(&b)
		e.SetIndent("", indent)
		if err := e.Encode(st); err != nil {
			return err
		}
	}
	_, err := io.WriteString(w, b.String())
	return err
}

func align(w io.Writer, rows [][]string) {
	t := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	for _, r := range rows {
		for i := range r {
			r[i] = oneLine(r[i])
		}
		fmt.Fprintln(t, strings.Join(r, "\t"))
	}
	_ = t.Flush()
}

func isTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	return ok && term.IsTerminal(int(f.Fd()))
}
