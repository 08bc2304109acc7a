// Package manifests checks the examples' Kubernetes manifests. It decodes them strictly into the
// k8s.io/api types, and its tests check that the objects are consistent. It is in the tools module
// so that the library does not depend on Kubernetes.
package manifests

import (
	"bytes"
	"errors"
	"fmt"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	policyv1 "k8s.io/api/policy/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	kjson "sigs.k8s.io/json"
	"sigs.k8s.io/yaml"
)

// Manifests holds the objects declared in one file, by name.
type Manifests struct {
	ConfigMaps   map[string]*corev1.ConfigMap
	Services     map[string]*corev1.Service
	Budgets      map[string]*policyv1.PodDisruptionBudget
	StatefulSets map[string]*appsv1.StatefulSet
}

// Decode parses a multi-document YAML file. It rejects unknown, duplicate and wrongly capitalized
// fields, and kinds that Manifests does not support.
func Decode(file []byte) (*Manifests, error) {
	m := &Manifests{
		map[string]*corev1.ConfigMap{}, map[string]*corev1.Service{}, map[string]*policyv1.PodDisruptionBudget{},
		map[string]*appsv1.StatefulSet{},
	}
	var errs []error
	for i, doc := range bytes.Split(file, []byte("\n---\n")) {
		if err := m.add(doc); err != nil {
			errs = append(errs, fmt.Errorf("document %d: %w", i+1, err))
		}
	}
	return m, errors.Join(errs...)
}

func (m *Manifests) add(doc []byte) error {
	b, err := yaml.YAMLToJSONStrict(doc)
	if err != nil {
		return err
	}
	var kind metav1.TypeMeta
	if err := kjson.UnmarshalCaseSensitivePreserveInts(b, &kind); err != nil {
		return err
	}
	switch kind.APIVersion + " " + kind.Kind {
	case "v1 ConfigMap":
		return decodeInto(m.ConfigMaps, b, func(c *corev1.ConfigMap) string { return c.Name })
	case "v1 Service":
		return decodeInto(m.Services, b, func(s *corev1.Service) string { return s.Name })
	case "policy/v1 PodDisruptionBudget":
		return decodeInto(m.Budgets, b, func(p *policyv1.PodDisruptionBudget) string { return p.Name })
	case "apps/v1 StatefulSet":
		return decodeInto(m.StatefulSets, b, func(s *appsv1.StatefulSet) string { return s.Name })
	}
	return fmt.Errorf("unsupported kind %s in %s; add it to Manifests", kind.Kind, kind.APIVersion)
}

func decodeInto[T any](all map[string]*T, b []byte, name func(*T) string) error {
	v := new(T)
	strict, err := kjson.UnmarshalStrict(b, v)
	if err := errors.Join(append(strict, err)...); err != nil {
		return err
	}
	if all[name(v)] != nil {
		return fmt.Errorf("%q is declared twice", name(v))
	}
	all[name(v)] = v
	return nil
}
