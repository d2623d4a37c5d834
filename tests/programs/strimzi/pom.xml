<?xml version="1.0" encoding="UTF-8"?>
<!-- The class path of ReadResources.java: the model classes of the Strimzi operator. Nothing is built here. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>outbox-pipeline</groupId>
  <artifactId>strimzi-model</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <dependencies>
    <dependency><groupId>io.strimzi</groupId><artifactId>api</artifactId><version>0.51.0</version></dependency>
  </dependencies>
</project>
